"""The description of one API request, built by the client's methods and sent by `caller.py`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

import msgspec

from ...protocol import wire
from ..links.framed_pool import FramedAppend
from .freshness import SESSION, Freshness

Hedge: TypeAlias = Literal["scan", "write", "keyed_write"]


class Affinity(msgspec.Struct):
    """The node that served the first of a series of calls; the others ask it first."""

    url: str | None = None
    """The URL at which it responded, which may be a load balancer's; None before that."""
    node_id: str | None = None
    is_forced: bool = False
    """True to ask that member first even if its address is unavailable, or has never responded."""


@dataclass(slots=True)  # not frozen, which would make it five times as costly to create
class Call:
    """A request, before it is known which node serves it."""

    method: str
    """The HTTP method. A QUERY is a GET with its parameters in the body; a long GET becomes one."""
    path: str
    query: Mapping[str, wire.Parameter] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    content_type: str = wire.JSON
    wait_s: float = 0.0
    """Extra time for the response: a long poll's wait, or an allowance for slow work."""
    writes: bool = False
    """True if the request changes something, so that without a response its outcome is unknown."""
    repeatable: bool = True
    """True if the request is idempotent, and may be resent after an unknown outcome."""
    is_numbered: bool | None = None
    """Whether attempts are numbered against late copies (`numbering.py`); None means `writes`.

    A write with a key or a sequence needs no numbers.
    """
    is_sent_once: bool = False
    """True to end with the first attempt that may have reached a node, although the request is
    idempotent. The outcome is then unknown if its connection to the leader may have closed.
    """
    is_optional: bool = False
    """True to fail after one round if gateways lack the route, without waiting for their start."""
    is_patient: bool = False
    """True to wait for a slow node, even in a TLS handshake, but not for an unreachable one."""
    leader_first: bool = False
    """True to ask the leader first, although any node can serve it."""
    tells_timeout: bool = False
    """True if the route takes a `timeout_ms` parameter."""
    framed: FramedAppend | None = None
    """The request as an append frame, if it can be one; `body` is then its batch."""
    is_inline: bool = False
    """True for a read whose callers can continue on a calling thread after the response."""
    affinity: Affinity | None = None
    """The series that the request belongs to, if one node should serve all of it."""
    long_list: str | None = None
    """The only field that is used of the response: a list, whose items may be left unparsed."""
    is_costly: bool = False
    """True for a read that is expected to take long, and so is never hedged."""
    freshness: Freshness | None = None
    """The demands of a read that any node can serve, and to which `read_from` applies; None for
    every other call.
    """
    hedge: Hedge | None = None
    """The treatment of silence at a load balancer; by default, reads are copied and writes wait.

    "scan" is a read that is copied later, because a node may spend a second on its page. "write" is
    a short, idempotent write that is repeated early (`write_hedging.py`). "keyed_write" is such a
    write with a key that another call may have used.
    """

    @staticmethod
    def read(
        path: str,
        query: Mapping[str, wire.Parameter] | None = None,
        freshness: Freshness = SESSION,
        *,
        is_inline: bool = False,
        hedge: Hedge | None = None,
    ) -> Call:
        """Return a plain GET that any node can serve."""
        return Call("GET", path, query or {}, is_inline=is_inline, freshness=freshness, hedge=hedge)

    @property
    def given_index(self) -> int:
        """The Raft index for which the node must wait, apart from the session token; else 0."""
        return 0 if self.freshness is None else self.freshness.given_index

    @property
    def poll_s(self) -> float:
        """The time for which a read waits for records; 0 unless it is a long poll."""
        return self.wait_s if self.query.get("wait_ms") else 0.0

    @property
    def may_be_hedged(self) -> bool:
        """True for a read of which copies may be in flight at several nodes."""
        is_read = self.freshness is not None or self.method == "GET"
        return is_read and not (self.affinity or self.is_costly)

    @property
    def is_urgent(self) -> bool:
        """True for a write other than those of a group, which an idle reader keeps sending."""
        return self.writes and not self.path.startswith("/v1/groups/")

    @property
    def is_linearizable(self) -> bool:
        return self.query.get("consistency") == "linearizable"

    def with_remaining_wait(self, seconds: float) -> Call:
        """Return the call for another attempt: a long poll waits once, not at each node."""
        if not self.query.get("wait_ms"):
            return self
        wait_s = max(0.0, seconds)
        query = {**self.query, "wait_ms": int(wait_s * 1000) or None}
        return replace(self, query=query, wait_s=wait_s)
