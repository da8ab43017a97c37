"""Checks of timestamps and of retention by age, regardless of any one node's wall clock.

- No append is stamped more than `CLOCK_OFFSET_MAX_MS` ahead of the true time.
- A record is not removed by age before it has that age; after that it is, even without appends.
"""

from __future__ import annotations

from collections.abc import Callable

from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state.commands import AppendBatch, TrimStream
from cute_logger.replication.state.machine import StateMachine

from ..world.world import World

AGED_STREAM = "o"
"""The stream from which only retention by age removes records."""
RETENTION_S = 2.0
CLOCK_OFFSET_MAX_MS = 10_000
AGE_SHARE = 0.95
"""Share of the retention time that must pass before removal: node clocks run up to 2 % fast."""
AGE_SLACK_S = 0.2
"""Additional tolerance for early removal, in seconds: log time advances only periodically."""


class AgeChecks:
    def __init__(self, world: World, violate: Callable[[str, str], None]) -> None:
        self._world = world
        self._violate = violate
        self._offered_at: dict[bytes, float] = {}
        """Time at which each batch of `AGED_STREAM` was first sent, by the batch's digest."""
        self._kept: list[tuple[int, float]] = []
        """(end offset, time sent) of each batch that is still in `AGED_STREAM`."""

    def record_offer(self, digest: bytes) -> None:
        self._offered_at.setdefault(digest, self._world.scheduler.now)

    def check_timestamp(self, leader: str, wall_ms: int) -> None:
        """Check that a leader's timestamp is not too far ahead of the true time.

        Called when the timestamp is taken, because its command may be applied much later.
        """
        ahead_ms = wall_ms - self._world.wall_ms()
        is_sure = self._world.scheduler.now >= self._world.clocks_unsure_until
        if is_sure and ahead_ms > CLOCK_OFFSET_MAX_MS:
            self._violate("a stamp is ahead", f"{ahead_ms} ms, by {leader}")

    def on_appended(self, command: AppendBatch, receipt: Receipt) -> None:
        """Record a batch of `AGED_STREAM` when the first node applies it."""
        if command.stream == AGED_STREAM:
            sent_at = self._offered_at[command.digest]
            self._kept.append((receipt.last_offset + 1, sent_at))

    @staticmethod
    def all_expired(machine: StateMachine) -> bool:
        """Return whether retention has removed all segments of `AGED_STREAM`."""
        stream = machine.streams.get(AGED_STREAM)
        return stream is None or not len(stream.segments)

    def check_trim(self, command: TrimStream, log_start_offset: int) -> None:
        """Check that a trim removed no record that is younger than the retention time."""
        if command.name != AGED_STREAM:
            return
        now = self._world.scheduler.now
        while self._kept and self._kept[0][0] <= log_start_offset:
            end_offset, sent_at = self._kept.pop(0)
            age_s = now - sent_at
            if age_s < RETENTION_S * AGE_SHARE - AGE_SLACK_S:
                text = f"the record before {end_offset} was {age_s:.3f} s old"
                self._violate("removed before its age", text)
