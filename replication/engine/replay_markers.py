"""Markers on the entries that a restore of 0.7.0 or earlier could replay with another result.

Such a restore sees a checkpoint as feature level 7 or 8 (`state/envelope.py`), and replays the
archive by the rules of that level. So the leader adds a `RaiseLevel` to the current level to each
entry whose effect may depend on a later rule. That changes nothing on any node, but the older
restore cannot decode the entry, and fails.

The marker is in the entry itself, so no failover, snapshot or end of an archive separates the two.
The leader therefore decides before apply, from its state and the commands in flight, and for a
replay that begins at any earlier entry. In doubt it marks.

A new level that changes the effect of an existing command needs a rule here.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

import msgspec

from ...storage.batches.codec import CODEC_KAFKA
from ..model.kafka_ids import kafka_base
from ..model.limits import LIMITS
from ..state import producers, transactions
from ..state.commands import (
    AppendBatch,
    Command,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    MarkTransaction,
    PutGroup,
    RaiseLevel,
    RefuseParts,
    RegisterProducer,
    Tick,
    Transact,
    encode_commands,
)
from ..state.envelope import RELEASED_LEVEL
from ..state.kafka import open_transactions
from ..state.kafka.transaction import WRITE_BYTES, OpenTransaction, size_of
from ..state.machine import StateMachine

EXCESS_PRODUCERS_MAX: Final = 1_000
"""Most producers beyond level 8's bound that are searched; with more, any producer counts."""

_Write: TypeAlias = HoldBatch | HoldOffsets | RefuseParts
_WithProducer: TypeAlias = AppendBatch | Transact | _Write | EndTransaction | MarkTransaction
_Affected: TypeAlias = _WithProducer | RegisterProducer | PutGroup
"""The commands to which a rule applies. They all carry a wall time."""


class _Proposed(msgspec.Struct):
    raft_index: int
    commands: list[Command]
    others: list[Command]
    """The commands that are neither plain appends nor ticks."""
    parts: int
    """Number of the commands, and of the appends and commits in their transactions."""


class ReplayMarkers:
    """Decides which of a leader's entries need a marker. It must see all that are not applied."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._in_flight: deque[_Proposed] = deque()
        """The entries that are not applied, including the one that is being checked."""
        self._parts = 0
        self._log_time = 0
        """Log time once those entries are applied."""
        self._uncertain_index = 0
        """Raft index of the last entry that a rule matched.

        The rules do not predict its effect, so all entries are marked until it is applied.
        """
        self._last_index = 0
        self._safe_appends = 0
        """Number of plain appends that can directly follow `_last_index` and match no rule."""
        self._has_fences = False

    def marker_for(self, commands: list[Command], index: int) -> RaiseLevel | None:
        """Record the entry that is proposed at Raft index `index`; return its marker, if any."""
        self.drop_applied()
        entry = _Proposed(index, commands, [], len(commands))
        for command in commands:
            if type(command) is AppendBatch:
                if self._has_fences and command.codec == CODEC_KAFKA:
                    self._safe_appends = 0
            elif type(command) is Tick:
                self._log_time = max(self._log_time, command.timestamp)
                self._safe_appends = 0
            else:
                entry.others.append(command)
                if type(command) is Transact:
                    entry.parts += len(command.appends) + len(command.commits)
        self._in_flight.append(entry)
        self._parts += entry.parts
        self._safe_appends -= entry.parts
        is_safe = self._safe_appends >= 0 and index == self._last_index + 1 and not entry.others
        self._last_index = index
        return None if is_safe else self._check(entry)

    def drop_applied(self) -> None:
        """Release the entries that are applied, with their records."""
        in_flight = self._in_flight
        while in_flight and in_flight[0].raft_index <= self._machine.applied_index:
            self._parts -= in_flight.popleft().parts

    def _check(self, entry: _Proposed) -> RaiseLevel | None:
        """Return the entry's marker by all rules, and renew `_safe_appends`."""
        machine = self._machine
        self._safe_appends = 0
        if machine.feature_level <= RELEASED_LEVEL:
            return None
        table = machine.producers
        self._has_fences = bool(table.fences)
        horizon = max(self._log_time, machine.log_time) - producers.PRODUCER_IDLE_MS
        count = len(table)
        has_idle = count > 0 and table.oldest_at < horizon
        free_pairs = LIMITS["producer_streams_in_all"].most - table.pair_count
        room = min(producers.PRODUCERS_MAX - count, free_pairs) - self._parts
        if (
            (self._has_fences and self._uses_fence(entry))
            or (has_idle and self._uses_idle(entry, horizon))
            or (room < 0 and self._uses_displaced(entry, lacks_pairs=self._parts > free_pairs))
            or (entry.others and self._others_may_differ(entry))
        ):
            self._uncertain_index = entry.raft_index
        if self._uncertain_index <= machine.applied_index:
            self._safe_appends = 0 if has_idle else room
            return None
        # A restore dates an entry by its newest wall time, so the marker must not add one.
        times = (command.timestamp for command in entry.commands if isinstance(command, _Affected))
        timestamp = next(times, None)
        return None if timestamp is None else RaiseLevel(machine.feature_level, timestamp)

    def _others_in_flight(self) -> list[Command]:
        return [command for entry in self._in_flight for command in entry.others]

    def _others_may_differ(self, entry: _Proposed) -> bool:
        return (
            self._may_change_id(entry)
            or self._may_take_over(entry)
            or self._may_exceed_size(entry)
            or self._repeats_key(entry)
        )

    # ---- producers (`levels.PRODUCER_FENCES`)

    def _producers_of(self, commands: Iterable[Command]) -> Iterator[int | None]:
        """Yield the id of each producer that the commands use, and None for each new one."""
        for command in commands:
            if isinstance(command, RegisterProducer):
                yield None if command.name is None else self._machine.producers.id_of(command.name)
            elif isinstance(command, _WithProducer) and command.producer is not None:
                yield command.producer[0]
            if isinstance(command, Transact):
                yield from self._producers_of(command.appends)

    def _producers_in_flight(self) -> Iterator[int | None]:
        for entry in self._in_flight:
            yield from self._producers_of(entry.commands)

    def _uses_fence(self, entry: _Proposed) -> bool:
        """Return whether an evicted name returns. Every level refuses its native appends."""
        fences = self._machine.producers.fences
        commands = [
            command
            for command in entry.commands
            if type(command) is not AppendBatch or command.codec == CODEC_KAFKA
        ]
        return any(map(fences.find, filter(None, self._producers_of(commands))))

    def _uses_idle(self, entry: _Proposed, horizon: int) -> bool:
        """Return whether a producer is idle since before `horizon`, and may have been evicted."""
        table = self._machine.producers
        used = filter(None, self._producers_of(entry.commands))
        times = (table[number].last_seen for number in used if number in table)
        last_seen = min(times, default=horizon)
        if last_seen >= horizon:
            return False
        was_spared = last_seen < table.swept_at - producers.PRODUCER_IDLE_MS
        # Each new producer starts a sweep.
        uses = self._producers_in_flight()
        return was_spared or any(number is None or number not in table for number in uses)

    def _uses_displaced(self, entry: _Proposed, *, lacks_pairs: bool) -> bool:
        """Return whether a producer may have been evicted at a bound, by either level's rule."""
        table = self._machine.producers
        room = producers.PRODUCERS_MAX - len(table)
        used = set(self._producers_of(entry.commands))
        if not used:
            return False
        uses = Counter(self._producers_in_flight())
        moved = uses.pop(None, 0) + len(uses)  # each may get ahead of all other producers
        excess = max(moved - room, 0)
        named, _ = table.bounded_parts()
        lacks_names = len(named) + moved > producers.PRODUCERS_MAX
        if lacks_pairs or lacks_names or excess > EXCESS_PRODUCERS_MAX:
            return True
        return not used.isdisjoint(table.oldest_ids(excess))

    def _may_change_id(self, entry: _Proposed) -> bool:
        """Return whether a name may get a new producer id, and leave a fence on its former one."""
        table = self._machine.producers
        for command in entry.others:
            if not isinstance(command, RegisterProducer) or command.name is None:
                continue
            number = table.id_of(command.name)
            if number is None:
                continue
            if command.is_kafka and table.is_foreign(number, kafka_base(self._machine.cluster_id)):
                return True
            others = sum(len(proposed.others) for proposed in self._in_flight)
            if number in table and table[number].epoch + others > producers.KAFKA_EPOCH_MAX:
                return True
        return False

    # ---- Kafka transactions with a group member's offsets (`levels.KAFKA_TAKEOVERS`)

    def _committers(self) -> Iterator[tuple[int, str, str]]:
        """Yield the producer id, group and member of the offsets that transactions may hold."""
        for number, group, committer in self._machine.open_transactions.dump_committers():
            yield number, group, committer.member
        for command in self._others_in_flight():
            if isinstance(command, HoldOffsets):
                for commit in command.commits:
                    if commit.committer is not None and commit.committer.member:
                        yield command.producer[0], commit.group, commit.committer.member

    def _may_take_over(self, entry: _Proposed) -> bool:
        """Return whether a group changes, and lacks a member whose offsets a transaction holds."""
        return any(
            group == command.name and not self._keeps_member(command, member)
            for command in entry.others
            if isinstance(command, PutGroup)
            for _, group, member in self._committers()
        )

    def _keeps_member(self, command: PutGroup, member: str) -> bool:
        if member in command.displaced:
            return False
        if member in command.metadata.members:
            return True
        if command.removed is None or member in command.removed:
            return False
        known = self._machine.group_metadata.by_group.get(command.name)
        return known is not None and member in known.members

    def _may_exceed_size(self, entry: _Proposed) -> bool:
        """Return whether the members' ids, which count as bytes, may decide a spill or a limit."""
        writes = [command for command in entry.others if isinstance(command, _Write)]
        if not writes:
            return False
        holders = {number for number, _, _ in self._committers()}
        if not holders:
            return False
        table = self._machine.open_transactions
        growth = Counter[int]()
        for command in self._others_in_flight():
            if isinstance(command, _Write):
                growth[command.producer[0]] += _size_bound(command)
        shared_bytes = open_transactions.BATCHES_SHARE * LIMITS["kafka_transactions"].most
        if table.size + growth.total() > shared_bytes:
            return True
        for write in writes:
            number = write.producer[0]
            transaction = table.by_producer.get(number) or OpenTransaction(number, 0)
            if number in holders and growth[number] > _room_for(write, transaction):
                return True
        return False

    # ---- keys of transactions (`levels.GENERATED_KEYS`)

    def _repeats_key(self, entry: _Proposed) -> bool:
        """Return whether a transaction repeats a key that the older restore may lack.

        It loads no generated keys from a checkpoint, and lets later ones evict the chosen keys.
        """
        keys = _keys_of(entry.others)
        if not keys:
            return False
        chosen, generated = self._machine.transaction_tables
        weight = chosen.weight + generated.weight + 2 * self._parts
        # A table that has evicted a large transaction is well below its bound.
        may_evict = weight > transactions.REMEMBERED_PARTS_MAX // 2
        uses = Counter(_keys_of(self._others_in_flight()))
        for key in keys:
            if generated.look_up(key) or (may_evict and chosen.look_up(key)):
                return True
            if uses[key] > 1 and (may_evict or transactions.GENERATED_KEY.match(key)):
                return True
        return False


def _keys_of(commands: list[Command]) -> list[str]:
    return [
        command.key
        for command in commands
        if isinstance(command, Transact) and command.key is not None
    ]


def _size_bound(write: _Write) -> int:
    """Return an upper bound of the bytes that a write adds to its transaction."""
    if isinstance(write, HoldBatch):
        return size_of(write.append)
    parts = write.commits if isinstance(write, HoldOffsets) else write.parts
    # Twice, because a member's id begins with its instance id, which the command may omit.
    return WRITE_BYTES * (len(parts) + 1) + 2 * len(encode_commands([write]))


def _room_for(write: _Write, transaction: OpenTransaction) -> int:
    """Return the bytes by which a transaction can grow before such a write spills or is refused."""
    if isinstance(write, HoldBatch):
        memory_bytes = open_transactions.MEMORY_BYTES
    else:
        memory_bytes = open_transactions.TRANSACTION_BYTES_MAX
    unstaged_bytes = LIMITS["kafka_transaction"].most - transaction.staged_bytes
    return min(memory_bytes, unstaged_bytes) - transaction.size
