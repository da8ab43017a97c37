"""A state machine that is fed consumer group commands, and can be copied by snapshot."""

from __future__ import annotations

from typing import Any, Self

import msgspec

from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.state import sections as snapshot
from cute_logger.replication.state.commands import (
    AcquireLease,
    AppendBatch,
    CommitOffset,
    CreateStream,
    ReleaseLease,
    Transact,
)
from cute_logger.replication.state.machine import StateMachine
from cute_logger.storage.log.log import LogState
from support.applied import Applied


class GroupFeed(Applied):
    """A state machine with the streams `s` and `t`; the defaults are group `g` and stream `s`."""

    def __init__(self, level: int = NEWEST_LEVEL) -> None:
        super().__init__(level)
        for name in ("s", "t"):
            self(CreateStream(name, {"max.message.bytes": 100}, self.now))

    def commit(
        self, offset: int, lease: int | None = None, *, group: str = "g", stream: str = "s"
    ) -> Any:
        return self(self.part(offset, lease, group=group, stream=stream))

    def part(
        self, offset: int, lease: int | None = None, *, group: str = "g", stream: str = "s"
    ) -> CommitOffset:
        return CommitOffset(group, stream, offset, lease, self.now)

    def acquire(self, member: str, ttl_ms: int = 1000, **where: str) -> Any:
        group, stream = where.get("group", "g"), where.get("stream", "s")
        return self(AcquireLease(group, stream, member, ttl_ms, self.now))

    def release(self, lease: int | None = None, member: str | None = None) -> Any:
        return self(ReleaseLease("g", "s", lease, member, self.now))

    def transact(
        self, appends: list[AppendBatch], commits: list[CommitOffset], key: str | None = None
    ) -> Any:
        named = [(part.stream, part.digest) for part in appends]
        named += [(part.stream, b"%d" % part.offset) for part in commits]
        digest = msgspec.msgpack.encode(named)
        return self(Transact(appends, commits, key, digest, self.now))

    def committed(self, group: str = "g", stream: str = "s") -> int | None:
        position = self.machine.groups.find(group, stream)
        return position.offset if position is not None else None

    def copy(self) -> Self:
        """Return a copy that is restored from a snapshot of this state machine."""
        other = type(self).__new__(type(self))
        Applied.__init__(other)
        other.now = self.now
        snapshot.restore(saved(self.machine), other.machine)
        return other


def saved(machine: StateMachine) -> list[bytes]:
    """Return the checkpoint's sections, which contain all replicated state."""
    return list(snapshot.Snapshot(machine).sections(log_states_of(machine)))


def log_states_of(machine: StateMachine) -> dict[int, LogState]:
    """Return the state of each stream's files once everything is written."""
    return {
        stream.id: LogState(
            stream.log_start_offset,
            stream.next_offset,
            tuple((row.base_offset, row.size_bytes) for row in stream.segments.rows()),
        )
        for stream in machine.with_staging_streams()
    }
