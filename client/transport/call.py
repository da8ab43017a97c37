"""One request to the cluster, as the calls describe it and `caller.py` sends it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ..protocol import wire
from .framed_pool import FramedAppend


@dataclass(frozen=True, slots=True)
class Call:
    """A request, before it is known which node serves it."""

    method: str
    """A QUERY is a GET with its parameters in the body; a GET that is too long becomes one."""
    path: str
    query: Mapping[str, int | str | bytes | None] = field(default_factory=dict)
    """An `after` of None stands for this session's token."""
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    content_type: str = wire.JSON
    wait_s: float = 0.0
    """How long the node may hold the request back (long poll)."""
    writes: bool = False
    """It changes something, so that without an answer the outcome is unknown."""
    repeatable: bool = True
    """It may be sent again after an attempt with unknown outcome: it happens once all the same."""
    leader_first: bool = False
    """The leader knows best, though every node answers."""
    tells_timeout: bool = False
    """It takes a `timeout_ms` parameter."""
    framed: FramedAppend | None = None
    """The same append for a framed connection, if there is one; the body is its batch."""

    @property
    def shows_session(self) -> bool:
        """It asks for an answer as new as this session's token."""
        return "after" in self.query and self.query["after"] is None
