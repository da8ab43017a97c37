"""Findings, and the facts that nodes publish for them, as nodes send and clients receive them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

CERTIFICATE_SOON_MS: Final = 30 * 86_400_000
"""Longest time before its expiry from which a certificate is reported."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem of the cluster, or a note about it."""

    code: str
    """Stable name of this kind of finding, such as `node_down`."""
    reason: str
    """Description for people; its wording may change."""
    runbook: str
    """The runbook's name in `docs/runbooks/`."""
    node: str | None = None
    """Id of the node concerned, if it is a single one."""
    address: str | None = None
    """Address of that node."""
    is_down: bool = False
    """Whether this finding stops all appends."""


@dataclass(frozen=True, slots=True)
class ConnectionFault:
    """The reason why a node has no connection to a peer."""

    kind: str
    """`closed` if nothing listens, `unreachable`, `tls`, `refused` by the peer or for its build, or
    `one_way` if the peer does not connect back."""
    detail: str
    """The error, with the address."""


@dataclass(frozen=True, slots=True)
class CertificateValidity:
    """The period in which a certificate of a node's chain is valid."""

    setting: str
    """The setting that names its file: `tls_cert` or `tls_ca`."""
    is_own: bool
    """True for the node's own certificate; False for a CA or an intermediate one."""
    expires_at: int
    """End of the period, ms since the epoch."""
    valid_from: int = 0
    """Start of the period, ms since the epoch; 0 if unknown."""

    def is_expiring(self, now_ms: float) -> bool:
        """Return whether less than 30 days and less than a quarter of the period are left.

        Issuers of short-lived certificates renew them before that.
        """
        quarter_ms = (self.expires_at - self.valid_from) / 4 if self.valid_from else math.inf
        return self.expires_at - now_ms < min(CERTIFICATE_SOON_MS, quarter_ms)


@dataclass(frozen=True, slots=True)
class SpaceShortage:
    """A stream whose staged segment copy or compaction waits for space on a node's disk."""

    stream: str | None
    """Name of the stream, if the caller may read it."""
    needed_bytes: int
    """Free space that the work needs."""
    free_bytes: int
    """Free space that it may use."""
    holds_up_apply: bool
    """True if the backlog of compaction runs is so long that apply is paused on the node."""


@dataclass(frozen=True, slots=True)
class StalledWork:
    """Background work on a stream that keeps failing, or is long overdue."""

    work: str
    """`compaction` or `indexing`."""
    stream: str
    """Name of the stream."""
    reason: str
    """Description of the cause; its wording may change."""


@dataclass(frozen=True, slots=True)
class CatchUp:
    """The progress of a node that is too far behind for the log, and fetches a snapshot."""

    fetched_bytes: int
    """Part of `total_bytes` that the node has fetched."""
    total_bytes: int
    """Size of the segments that the node lacked; it changes with each newer snapshot."""
    remaining_ms: int | None
    """Estimated time until all are fetched, at the rate of the last 30 s; None at first, and while
    the fetch is stalled."""


@dataclass(frozen=True, slots=True)
class Overload:
    """Requests that a node could not serve in time, during the last 30 seconds."""

    refused: int
    """Number of requests that were refused because a queue or a memory budget was full."""
    dropped: int
    """Number of queued requests whose senders gave up."""
    delayed: int
    """Number of requests that waited a second or more for their turn."""
    streams: dict[str, int]
    """Bytes of these requests for the streams with the most, if the caller may read them."""


@dataclass(frozen=True, slots=True)
class SlowReaders:
    """The clients whose unsent responses leave a node no room for other large ones."""

    unsent_bytes: int
    """Size of all responses that wait for their clients."""
    tokens: dict[str, int]
    """That size for the tokens with the most. Only an admin sees other tokens than its own."""
    addresses: dict[str, int]
    """That size for the IP addresses with the most; only for an admin."""


@dataclass(frozen=True, slots=True)
class SlotUsage:
    """The use of a node's limit on waiting reads or on connections."""

    used: int
    """Number in use."""
    limit: int
    """Largest number allowed."""
    streams: dict[str, int]
    """The number for the streams with the most, if the caller may read them."""


@dataclass(frozen=True, slots=True)
class StreamUsage:
    """The disk space that streams use on each node. A stream includes its partitions, and is named
    only if the caller may read it.
    """

    total_bytes: int
    """Size of all streams."""
    largest: dict[str, int]
    """Sizes of the largest streams, in bytes."""
    growing: dict[str, int]
    """Bytes by which the fastest-growing streams grew in the last five to ten minutes."""
    without_retention: dict[str, int]
    """Sizes of the 20 largest streams that have no retention, and are not compacted or immutable.
    """
