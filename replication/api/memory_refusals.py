"""The commands that the leader refuses when the state would outgrow a voter's memory.

They are those that add a stream, add a group, or enlarge a table of idempotency keys. All other
tables have limits of their own, and running programs depend on them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from weakref import WeakKeyDictionary

from ..engine.engine import TICK_S, Engine
from ..engine.upkeep.state_size import INDEX_BYTES, POSITION_BYTES, STREAM_BYTES
from ..errors import LimitReached
from ..model.partitions import partitions_of
from ..state.added_partitions import shared_indexes
from ..state.commands import (
    AcquireLease,
    AddPartitions,
    AppendBatch,
    Command,
    CommitOffset,
    CreateStream,
    HoldOffsets,
    OfferJobs,
    OfferTopicJobs,
    PutGroup,
    ResendLetter,
    Transact,
    WorkJobs,
)
from ..state.stream import Stream
from ..state.transactions import GENERATED_KEY

KEY_SLACK: Final = 32
"""Characters by which a key may be longer than the one that it evicts, without being growth."""
_CREATIONS: Final = (CreateStream, AddPartitions)


class Growth:
    """Admission of the commands that enlarge the state; on the leader, before they are proposed."""

    def __init__(self, engine: Engine) -> None:
        self._machine = engine.machine
        self._clocks = engine.clocks
        self._memory = engine.background.memory
        self.system_streams: set[str] = set()
        """Names of the streams that the node itself writes to, which are never refused."""
        self._new_partitions: dict[str, int] = {}
        """Number of partitions that are admitted and not yet created, by stream."""
        self._replaced_keys: WeakKeyDictionary[Stream, tuple[int, int]] = WeakKeyDictionary()
        """Log time of a stream's oldest key, and the keys admitted in place of expired ones."""

    @contextmanager
    def creating(self, name: str) -> Iterator[None]:
        """Hold the room that `admit` takes for a stream's new partitions, until the block ends."""
        try:
            yield
        finally:
            self._new_partitions.pop(name, None)

    def may_refuse_any(self, appends: Sequence[AppendBatch]) -> bool:
        """Return whether the appends of a vector have to be admitted one by one."""
        if not self._memory.is_exhausted:
            return False
        return any(append.key is not None for append in appends) and not self._memory.has_room()

    def admit(self, command: Command) -> LimitReached | None:
        """Admit a command, or return its refusal. The caller must rule out a duplicate."""
        if isinstance(command, _CREATIONS):
            return self._admit_partitions(command)
        if not self._memory.is_exhausted:
            return None
        growth = self._describe_growth(command)
        if growth is None or self._memory.has_room():
            return None
        return self._memory.refusal(growth)

    def recheck(self, command: Command, refusal: LimitReached) -> LimitReached | None:
        """Decide on a command that has waited since its `refusal`, and is not a duplicate.

        An append is not written even if there is room by now: later ones may have overtaken it.
        """
        if not isinstance(command, AppendBatch) or command.key is None:
            return self.admit(command)
        stream = self._machine.streams.get(command.stream)
        if stream is not None and stream.keys.find(command.key, self._earliest_apply_ms()):
            return None  # apply reports the conflict
        return refusal

    def _admit_partitions(self, command: CreateStream | AddPartitions) -> LimitReached | None:
        """Check the room even below the limit, since one command can add megabytes."""
        name = command.name
        existing = len(partitions_of(self._machine.streams, name))
        has_effect = existing == 0 if isinstance(command, CreateStream) else existing > 0
        admitted = self._new_partitions.get(name, 0)
        new = (command.partitions or 1) - existing - admitted
        if not has_effect or new <= 0 or name in self.system_streams:
            return None
        more_bytes = STREAM_BYTES * (new + sum(self._new_partitions.values()))
        if existing:
            more_bytes += new * self._inherited_bytes(name)
        if not self._memory.has_room(more_bytes):
            growth = "new partitions" if existing else "a new stream"
            return self._memory.refusal(growth, more_bytes)
        self._new_partitions[name] = admitted + new
        return None

    def _inherited_bytes(self, topic: str) -> int:
        """Return the memory of the positions and indexes that a new partition gets."""
        machine = self._machine
        old = [machine.streams[name] for name in partitions_of(machine.streams, topic)]
        position_bytes = sum(POSITION_BYTES + len(group) for group in machine.groups_of_topic(old))
        return position_bytes + INDEX_BYTES * len(shared_indexes(old))

    def _describe_growth(self, command: Command) -> str | None:
        """Return what the command would add to the state; None if it is always admitted."""
        if isinstance(command, AppendBatch):
            return None if self._admit_key(command) else "a new idempotency key"
        if isinstance(command, Transact) and self._enlarges_transactions(command):
            return "a new idempotency key"
        return "a new group" if any(map(self._is_new_group, _groups_of(command))) else None

    def _admit_key(self, append: AppendBatch) -> bool:
        """Return whether the append is exempt, or leaves its stream's table no larger."""
        stream = self._machine.streams.get(append.stream)
        if append.key is None or stream is None:
            return True
        if isinstance(append, ResendLetter) or stream.name in self.system_streams:
            return True
        keys = stream.keys
        now_ms = self._earliest_apply_ms()
        if keys.find(append.key, now_ms) is not None:
            return True  # a duplicate or a conflict
        if keys.count > keys.entries_max or keys.entries_max <= 0:
            return True  # a lowered limit takes effect with this append
        if keys.count == keys.entries_max:
            return len(append.key) <= len(keys.oldest_key()) + KEY_SLACK
        return self._replace_expired_key(stream, now_ms)

    def _replace_expired_key(self, stream: Stream, now_ms: int) -> bool:
        """Take the room of one expired key, which the append drops; False if none is left."""
        keys = stream.keys
        oldest_at, replaced = self._replaced_keys.get(stream, (0, 0))
        if oldest_at != keys.oldest_at:
            replaced = 0
        if replaced >= keys.count_before(now_ms - keys.window_ms):
            return False
        self._replaced_keys[stream] = keys.oldest_at, replaced + 1
        return True

    def _enlarges_transactions(self, command: Transact) -> bool:
        """Return whether a transaction of appends alone adds a key that its caller chose."""
        if command.key is None or GENERATED_KEY.match(command.key):
            return False
        if command.commits or command.jobs:
            return False
        table = self._machine.transactions
        return table.would_grow(command.key, len(command.appends), self._earliest_apply_ms())

    def _earliest_apply_ms(self) -> int:
        """Return a log time that apply will have reached for a command that is admitted now."""
        return max(self._machine.log_time, self._clocks.log_ms() - int(TICK_S * 1000))

    def _is_new_group(self, group: str) -> bool:
        machine = self._machine
        return group not in machine.groups and group not in machine.group_metadata.by_group


def _groups_of(command: Command) -> Sequence[str]:
    """Return the groups that the command creates if they do not exist."""
    if isinstance(command, CommitOffset | AcquireLease | OfferJobs | OfferTopicJobs | WorkJobs):
        return [command.group]
    if isinstance(command, Transact | HoldOffsets):
        return [commit.group for commit in command.commits]
    return [command.name] if isinstance(command, PutGroup) else []
