"""Consumer groups, leases and transactions: what callers pass in, and what a node answers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ..record import Record
from .conditions import Condition
from .decoding import Decoder, field_of, list_of
from .streams import Receipt, receipt_from


@dataclass(frozen=True, slots=True)
class Lease:
    """The right to commit for a group in a stream, until somebody else gets it."""

    group: str
    stream: str
    member: str
    number: int
    """Larger than that of every lease granted before: it fences them in other systems, too."""
    expires_in_ms: int
    """Counted from when it was granted: renew it before, by asking again."""
    offset: int | None
    """What the group has committed: where to go on."""
    index: int
    stream_id: str | None = None
    """Of the stream that `offset` belongs to; None from an older node."""
    cluster: str | None = None
    """The cluster that granted it: in another one the number is somebody else's."""


@dataclass(frozen=True, slots=True)
class CommitReceipt:
    group: str
    stream: str
    offset: int
    high_watermark: int
    lag: int
    """Records from `offset` to the high watermark."""
    index: int


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    member: str
    expires_in_ms: int
    """0: expired, and nobody else has asked for it."""


@dataclass(frozen=True, slots=True)
class JobCounts:
    """Records that workers have come to, and that are not done."""

    free: int
    """Due, and no worker has them."""
    taken: int
    delayed: int
    blocked: int
    """An earlier one of their key is not done."""


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A group's place in one stream."""

    stream: str
    offset: int | None
    """None: leased, and nothing committed yet."""
    committed_at: int | None
    """ms since the epoch."""
    log_start_offset: int
    high_watermark: int
    lag: int
    """Records from `offset` to the high watermark; where workers share the stream, records that are
    due and that none has.
    """
    lease: LeaseInfo | None
    stream_id: str | None = None
    """Of the stream that `offset` belongs to; None from an older node."""
    jobs: JobCounts | None = None
    """What workers have under way; None: none share the stream, or an older node was asked."""


@dataclass(frozen=True, slots=True)
class GroupInfo:
    name: str
    streams: list[GroupPosition]


@dataclass(frozen=True, slots=True)
class TxAppend:
    """One atomic batch of a transaction."""

    stream: str
    records: Record | bytes | str | list[Record | bytes | str]
    if_offset: int | None = None
    """Only if the stream's next offset is this one, the transaction's earlier appends counted."""
    only_if: Condition | Sequence[Condition] | None = None
    """Only if a key is Unchanged or an index finds NoMatch; several have to hold all."""


@dataclass(frozen=True, slots=True)
class TxCommit:
    """How far a group has come, once the transaction is done."""

    group: str
    stream: str
    offset: int
    lease: Lease | int | None = None
    stream_id: str | None = None
    """Only if the stream is this one, not a later one of its name."""


@dataclass(frozen=True, slots=True)
class TxJob:
    """A worker's record that is done with the transaction."""

    group: str
    stream: str
    offset: int
    lease: int
    """Under which the worker got it."""


@dataclass(frozen=True, slots=True)
class TxReceipt:
    appends: list[Receipt]
    commits: list[CommitReceipt]
    index: int
    duplicate: bool
    """True if it had been done before and these are the first receipts again."""


lease_from = Decoder(
    Lease, renamed={"number": "lease", "stream_id": "id"}, defaults={"offset": None}
)
commit_receipt_from = Decoder(CommitReceipt)
position_from = Decoder(
    GroupPosition, renamed={"stream_id": "id"}, defaults={"committed_at": None, "lease": None}
)
group_from = Decoder(GroupInfo, parts={"streams": list_of(position_from)})
groups_from = field_of("groups", list_of(group_from))
tx_receipt_from = Decoder(TxReceipt, parts={"appends": list_of(receipt_from)})
