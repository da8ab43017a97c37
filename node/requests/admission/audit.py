"""The stream `_audit`: who did which administrative action, when, from where, and its outcome.

The entry that carries out an action also stores its record. Any other event, such as a refusal, is
appended once it is known, before the response; a slow write continues in the background. The node's
log has a line for each event. Nodes without a root token record nothing, since they do not know
their callers.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from typing import Final

import msgspec

from cute_logger.common.units import KiB
from cute_logger.replication.api.action_records import ActionRecord
from cute_logger.replication.errors import ReplicationError, ShuttingDown
from cute_logger.replication.replica import Replica
from cute_logger.replication.state.tokens import AUDIT as AUDIT

logger = logging.getLogger(__name__)

_CONFIG: Final = {"retention.ms": 730 * 86_400_000}
"""Settings of `_audit`: retention by age only, so a flood of events cannot evict a record."""
BODY_BYTES_MAX: Final = 64 * KiB
"""Largest request body included in an audit record; a larger one becomes a placeholder."""
QUIET_S: Final = 10.0
"""Minimum time between two records of the same refusal."""
COPY_S: Final = 300.0
"""Longest pause between a token's backup downloads that still share one audit record."""
RESPONSE_S: Final = 0.5
"""Maximum time that a response waits for its audit record."""
TRIES_S: Final = 10.0
_TRY_S: Final = 2.0
_PAUSE_S: Final = 0.1
_IN_FLIGHT_MAX: Final = 1000

BEGUN: Final = "begun"
DONE: Final = "done"


class AuditEvent(msgspec.Struct, frozen=True):
    """A record of the stream `_audit`, stored as JSON."""

    at: int
    """Time of the action, ms since the Unix epoch."""
    who: str
    """The token's name."""
    address: str
    """The client's address."""
    request: str
    """Method and path; or `Kafka` and the request's name."""
    body: object
    outcome: str
    """`done`, an error's code, or `begun` for the first of an action's two records."""
    request_id: str
    node: str
    """Id of the node that recorded the action."""


class Audit:
    """The writer of `_audit`, on the leader."""

    def __init__(self) -> None:
        self.lost = 0
        """Count of audit events that are only in the node's log."""
        self._in_flight: set[asyncio.Task[None]] = set()
        self._refused: dict[tuple[str, str], float] = {}
        """Time of the last recorded refusal, by caller and kind."""
        self._copied: dict[str, float] = {}
        """Time of the last backup download request, by token name."""

    def should_record(self, who: str, kind: str) -> bool:
        """Rate-limit audit records of refusals: True once per `QUIET_S` per caller and kind."""
        now = time.monotonic()
        if now < self._refused.get((who, kind), -QUIET_S) + QUIET_S:
            return False
        self._refused = {key: at for key, at in self._refused.items() if now < at + QUIET_S}
        self._refused[who, kind] = now
        return True

    def is_downloading(self, who: str) -> bool:
        """Return whether the caller has an audited backup download within the last `COPY_S`."""
        return time.monotonic() < self._copied.get(who, -COPY_S) + COPY_S

    def record_download(self, who: str) -> None:
        """Remember that the caller made a backup download request just now."""
        now = time.monotonic()
        self._copied = {name: at for name, at in self._copied.items() if now < at + COPY_S}
        self._copied[who] = now

    async def record_event(
        self, replica: Replica, event: AuditEvent, record: ActionRecord | None = None
    ) -> None:
        """Append an event to `_audit`, waiting at most `RESPONSE_S` for the write to finish.

        `record` is the event's, if its action has been trying to store that.
        """
        record = record or record_of(event)
        if record.is_stored:
            return
        if len(self._in_flight) >= _IN_FLIGHT_MAX:
            self._log_lost_event(event, "too many audit writes in flight")
            return
        task = asyncio.create_task(self._write(replica, event, record))
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)
        await asyncio.wait({task}, timeout=RESPONSE_S)

    async def _write(self, replica: Replica, event: AuditEvent, record: ActionRecord) -> None:
        deadline = time.monotonic() + TRIES_S
        while True:
            try:
                await replica.writes.append_system_record(
                    AUDIT, record.text, config=_CONFIG, key=record.key, timeout_s=_TRY_S
                )
            except ReplicationError as error:
                if isinstance(error, ShuttingDown) or time.monotonic() > deadline:
                    self._log_lost_event(event, str(error))
                    return
            else:
                return
            await asyncio.sleep(_PAUSE_S)

    def _log_lost_event(self, event: AuditEvent, reason: str) -> None:
        self.lost += 1
        extra = msgspec.structs.asdict(event) | {"reason": reason}
        logger.error("cannot write an audit event to _audit", extra=extra)


def record_of(event: AuditEvent) -> ActionRecord:
    return ActionRecord(AUDIT, msgspec.json.encode(event), _CONFIG, secrets.token_hex(16))


def log(event: AuditEvent) -> None:
    logger.info("audit event", extra=msgspec.structs.asdict(event))


def bounded_body(body: object) -> object:
    """Return a request body for an audit record, or a placeholder if it is too large."""
    builtins = msgspec.to_builtins(body)
    return (
        builtins
        if len(msgspec.json.encode(builtins)) <= BODY_BYTES_MAX
        else "too large to be noted"
    )
