"""The stream `_audit`: who did which administrative act, when, from where, and what came of it.

The leader notes an act once its outcome is known, and then answers; what takes longer goes on in
the background. The log has a line about each, whatever becomes of the note. Nodes without a root
token note nothing: they do not know who asks.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from typing import Final

import msgspec

from ....common.units import KiB
from ....replication.errors import ReplicationError, ShuttingDown
from ....replication.replica import Replica

logger = logging.getLogger(__name__)

AUDIT: Final = "_audit"
_CONFIG: Final = {"retention.ms": 730 * 86_400_000}
"""By age alone: nobody gets rid of a note by causing others."""
BODY_BYTES_MAX: Final = 64 * KiB
"""More than any act needs; of a larger body only that is noted."""
QUIET_S: Final = 10.0
"""Between two notes about the same refusal."""
COPY_S: Final = 300.0
"""What a token copies within that time of what it copied before belongs to the same copy."""
ANSWER_S: Final = 0.5
"""So long an answer waits for its note."""
TRIES_S: Final = 10.0
_TRY_S: Final = 2.0
_PAUSE_S: Final = 0.1
_UNDER_WAY_MAX: Final = 1000

BEGUN: Final = "begun"
DONE: Final = "done"


class Act(msgspec.Struct, frozen=True):
    """What a reader finds as JSON in the stream `_audit`."""

    at: int
    """Ms since the epoch."""
    who: str
    """The token's name."""
    address: str
    """Where the request came from."""
    request: str
    """Method and path; `Kafka` and the request's name."""
    body: object
    outcome: str
    """`done`; `begun`, of what is noted before, too; or the code of the error."""
    request_id: str
    node: str
    """The one that noted it."""


class Audit:
    """Notes acts, on the leader."""

    def __init__(self) -> None:
        self.lost = 0
        """Acts that only the log tells of."""
        self._under_way: set[asyncio.Task[None]] = set()
        self._refused: dict[tuple[str, str], float] = {}
        """When a refusal was told last, by who asked and its kind."""
        self._copied: dict[str, float] = {}
        """When somebody copied data last."""

    def is_news(self, who: str, kind: str) -> bool:
        """Whether such a refusal was not told lately; it counts as told now."""
        now = time.monotonic()
        if now < self._refused.get((who, kind), -QUIET_S) + QUIET_S:
            return False
        self._refused = {key: at for key, at in self._refused.items() if now < at + QUIET_S}
        self._refused[who, kind] = now
        return True

    def is_copying(self, who: str) -> bool:
        """Whether it is noted already that they copy data."""
        return time.monotonic() < self._copied.get(who, -COPY_S) + COPY_S

    def copies(self, who: str) -> None:
        """Count what they copy now as part of what is noted."""
        now = time.monotonic()
        self._copied = {name: at for name, at in self._copied.items() if now < at + COPY_S}
        self._copied[who] = now

    async def note(self, replica: Replica, act: Act) -> None:
        """Return when it is noted, or `ANSWER_S` are over."""
        if len(self._under_way) >= _UNDER_WAY_MAX:
            self._lose(act, "too many wait to be noted")
            return
        task = asyncio.create_task(self._write(replica, act))
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)
        await asyncio.wait({task}, timeout=ANSWER_S)

    async def _write(self, replica: Replica, act: Act) -> None:
        text, key = msgspec.json.encode(act), secrets.token_hex(16)
        deadline = time.monotonic() + TRIES_S
        while True:
            try:
                await replica.writes.note(AUDIT, text, config=_CONFIG, key=key, timeout_s=_TRY_S)
            except ReplicationError as error:
                if isinstance(error, ShuttingDown) or time.monotonic() > deadline:
                    self._lose(act, str(error))
                    return
            else:
                return
            await asyncio.sleep(_PAUSE_S)

    def _lose(self, act: Act, reason: str) -> None:
        self.lost += 1
        extra = msgspec.structs.asdict(act) | {"reason": reason}
        logger.error("an administrative act is missing in _audit", extra=extra)


def log(act: Act) -> None:
    logger.info("administrative act", extra=msgspec.structs.asdict(act))


def bounded(body: object) -> object:
    """Return what an act's note says of a request's body."""
    told = msgspec.to_builtins(body)
    return told if len(msgspec.json.encode(told)) <= BODY_BYTES_MAX else "too large to be noted"
