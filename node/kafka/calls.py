"""What a handler gets, and may answer."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from ...replication.calls.backups import BACKUPS
from ...replication.engine.forced_recovery import EVENTS
from ...replication.state.tokens import Role
from ..requests.admission.access import Caller
from ..requests.admission.audit import AUDIT
from ..requests.names import GROUP_NAME
from ..requests.problems import Problem
from .broker import Broker
from .partitions import unknown_id
from .protocol.errors import INVALID_GROUP, Refusal
from .protocol.fields import Values

_TIMEOUT_MS: Final = 10_000
"""Of who does not say it."""
_TIMEOUT_S_MAX: Final = 60.0

SYSTEMS: Final = (AUDIT, BACKUPS, EVENTS)
"""Streams that tell what happened. Other names that begin with _ are common among topics."""

Outcome: TypeAlias = Values | asyncio.Future[Values | None] | None
"""The answer's fields; None: the client wants none. A future: the next request may begin first."""


@dataclass(slots=True)
class Call:
    """One request, and who asks."""

    broker: Broker
    transport: asyncio.Transport
    client: str
    """What it calls itself."""
    version: int
    fields: Values
    caller: Caller
    secret: str | None = None
    """The token that the client has shown. A handler that finds out who it is notes both here."""
    held_bytes: int = 0
    """Taken from the budget for answers, until the client has taken the answer."""
    is_pressed: bool = False
    """Another request waits for its answer."""
    _pause: asyncio.Timeout | None = None

    def check(self, role: Role, *, stream: str | None = None, group: str | None = None) -> None:
        """Raises Problem `forbidden`; Refusal for what is no group's name."""
        if group is not None and not GROUP_NAME.fullmatch(group):
            raise Refusal(INVALID_GROUP, "wanted 1 to 249 of A-Z, a-z, 0-9, '.', '_' and '-'")
        if role != "read" and stream in SYSTEMS:
            raise Problem("forbidden", f"{stream} is the system's")
        self.caller.check(role, stream=stream, group=group)

    def name_of(self, topic: Values) -> str:
        """Return a topic's name. Newer requests have its id alone. Raises Refusal if there is none,
        or the client may not know of it.
        """
        if topic["name"] is not None:
            return str(topic["name"])
        name = self.broker.topics.name_of(topic["id"])
        if not self.caller.may("read", stream=name):
            raise unknown_id(topic["id"])
        return name

    async def pause(self, change: Awaitable[None]) -> None:
        """Wait for a change, or until the call is pressed."""
        try:
            async with asyncio.timeout(None) as self._pause:
                await change
        except TimeoutError:
            pass
        finally:
            self._pause = None

    def press(self) -> None:
        if not self.is_pressed and self._pause is not None:
            self._pause.reschedule(0)
        self.is_pressed = True

    @property
    def timeout_s(self) -> float:
        """How long the client waits for something to be written."""
        return min(max(self.fields.get("timeout_ms", _TIMEOUT_MS) / 1000, 0), _TIMEOUT_S_MAX)


def each_once(asked: Sequence[Values], *names: str) -> list[Values]:
    """Return what a client asks for, without what has the same in these fields as one before it: an
    answer is not longer because a question was put a thousand times.
    """
    return list({tuple(each[name] for name in names): each for each in asked}.values())


def address_of(transport: asyncio.Transport) -> str:
    """Return where a client is."""
    peer = transport.get_extra_info("peername")
    return str(peer[0]) if peer else ""
