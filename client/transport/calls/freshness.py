"""The state that a read must include."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

CONSISTENCIES: Final = ("local", "bounded", "linearizable")
UNBOUNDED: Final = ("local", "linearizable")
"""The consistencies of the calls that take no `max_lag_ms`."""


class Freshness(msgspec.Struct, frozen=True, gc=False):
    """A read's demands on the node that serves it. `Session` turns them into Raft indexes.

    A read in the session is `local`, unless its query names another consistency.
    """

    min_index: int = 0
    """A Raft index from the caller that the response must include, besides the session token."""
    after: int | None = None
    """A Raft index from the caller that replaces the session token, except with `read_from`."""
    session: Literal["required", "in_query", "unused"] = "required"
    """The role of the session token: see `Session.requires_token`. A read of the global order has
    it `in_query` already, because that route's `after` is a position.
    """

    @property
    def given_index(self) -> int:
        """The Raft index for which the node must wait, apart from the session token; else 0."""
        return max(self.after, self.min_index) if self.after else self.min_index


SESSION: Final = Freshness()
"""The freshness of a read that includes the session token."""
NO_SESSION: Final = Freshness(session="unused")
"""The freshness of a read that is linearizable anyway, or for which any state will do.

Its query must name the consistency, if the route takes one.
"""
