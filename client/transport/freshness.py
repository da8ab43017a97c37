"""The state that a read must include."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

PREFERRED_S: Final = 0.9
"""Longest wait of a read for a preferred index. It ends before a node would count as silent."""


class Freshness(msgspec.Struct, frozen=True, gc=False):
    """A read's demands on the node that serves it. `Session` turns them into Raft indexes."""

    min_index: int = 0
    """A Raft index from the caller that the response must include, besides the session token."""
    after: int | None = None
    """A Raft index from the caller that replaces the session token, except with `read_from`."""
    session: Literal["required", "preferred", "in_query", "unused"] = "required"
    """The role of the session token: see `Session.requires_token`. A read of the global order has
    it `in_query` already, because that route's `after` is a position.
    """

    @property
    def given_index(self) -> int:
        """The Raft index for which the node must wait, apart from the session token; else 0."""
        return max(self.after, self.min_index) if self.after else self.min_index


class Preference(msgspec.Struct, gc=False):
    """A Raft index for which a read waits briefly, and without which it is then served."""

    index: int
    until: float
    """End of the wait for all attempts together, in seconds of the monotonic clock."""
    is_missed: bool = False
    """True if the latest response came from a node that lacked the index."""

    def header(self, now: float) -> str:
        """Return the value of `Cute-Prefer-Index`: the index, and the milliseconds left."""
        wait_ms = int((self.until - now) * 1000) if now < self.until else 0
        return f"{self.index};{wait_ms}"


SESSION: Final = Freshness()
"""The freshness of a read that includes the session token."""
NO_SESSION: Final = Freshness(session="unused")
"""The freshness of a read that is linearizable anyway, or for which any state will do."""
