"""Append conditions: no record after an offset has a given key, or matches a query.

Apply cannot check these: it only touches memory, and secondary indexes are local to each node. The
leader can, and its result is final: an entry commits only after exactly the log that preceded it
when the leader proposed it. So a condition is checked at proposal time, against everything before
the command, in two steps. First, with time to read indexes and files, against the records applied
so far (`StreamConditions.checked_to`). Then, in the iteration that proposes it, against the records
applied since and the entries in flight. Apply may still accept or refuse those entries, so if one
has a matching record the command waits until it is applied. `matching.py` bounds and shares that
work.

Other refusals before proposal take the same path (`UnlessDuplicate`), because the command may be a
duplicate of one in flight.

A guard's receipt or final refusal has no log entry whose commit would prove that this node still
leads. So the batcher returns it only after a `LeadershipCheck`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from ...common.partitions import public_name, topic_of
from ...common.rate_limit import rate_limited
from ..errors import ConditionFailed, NoLeader, Refused, UnknownStream, unknown_stream
from ..model.types import Append, NoRecord
from ..state.commands import (
    AddPartitions,
    AppendBatch,
    Command,
    DeleteStream,
    EndTransaction,
    HoldBatch,
    PublishRestore,
    Transact,
)
from ..state.duplicates import FirstReceipt, may_be_duplicate
from ..state.index_definitions import IndexDefinition
from ..state.machine import StateMachine
from ..state.stream import Stream
from ..state.transactions import attribute_refusal
from .matching import ExcludedRecords, Group, Matcher

logger = logging.getLogger(__name__)

CHECK_FAILED = "cannot check a condition on stream %s: %s"
_CHECK_BYTES = 256 << 10


class Verdict(Enum):
    HOLDS = auto()
    WAIT = auto()
    """A command in flight may violate the condition, or may itself be refused."""
    BEHIND = auto()
    """Earlier records are not checked yet; later appends to the stream must not overtake."""
    RECHECK = auto()
    """The conditions must be evaluated again from the start.

    The stream, its partitions or an index changed, or newly applied records are not cached.
    """


class LeadershipCheck:
    """A read barrier for an outcome that is taken from the state, without a log entry.

    Without it, a deposed leader that has not noticed yet would respond from stale state, as would
    a leader that has not applied all committed entries.
    """

    def __init__(self, machine: StateMachine, wake: Callable[[], None]) -> None:
        self._machine = machine
        self._wake = wake
        self._has_ended = False
        self._index: int | None = None

    def on_read_index(self, index: int | None) -> None:
        self._has_ended = True
        self._index = index
        self._wake()

    def verdict(self) -> Verdict | Refused:
        """Return HOLDS once the state has every write that was committed before the check."""
        if not self._has_ended:
            return Verdict.WAIT
        if self._index is None:
            return NoLeader("no majority confirmed this node as the leader")
        return Verdict.HOLDS if self._machine.applied_index >= self._index else Verdict.WAIT


def is_final(outcome: Verdict | FirstReceipt | Refused) -> bool:
    """Return whether a guard's outcome ends the client's call."""
    if isinstance(outcome, Refused):
        return not outcome.retriable
    return not isinstance(outcome, Verdict)


class AppendCondition(NamedTuple):
    """A condition of an append, which may be part of a transaction."""

    stream: str
    condition: NoRecord
    part_index: int | None
    is_bare: bool = False
    """True if the client gave a bare name, which is then `stream`."""


def conditions_of(append: Append, part_index: int | None = None) -> list[AppendCondition]:
    is_bare = append.routing is not None
    name = topic_of(append.stream) if is_bare else append.stream
    return [AppendCondition(name, each, part_index, is_bare) for each in append.conditions]


class StreamConditions:
    """One command's conditions on a stream or topic, and how far they have been checked."""

    __slots__ = ("checked_to", "conditions", "indexes", "is_in_topic", "next_partition", "streams")

    def __init__(
        self, streams: list[Stream], next_partition: str | None = None, *, is_in_topic: bool = False
    ) -> None:
        self.streams = streams
        """The partitions that the conditions cover, by number."""
        self.next_partition = next_partition
        """Name of the first partition that does not exist, if the conditions would cover it."""
        self.is_in_topic = is_in_topic
        """True if a refusal refers to the streams as partitions."""
        self.indexes: dict[Stream, dict[str, IndexDefinition]] = {}
        """The index definitions with which the conditions were interpreted."""
        self.conditions: dict[ExcludedRecords, None] = {}
        self.checked_to = {stream: stream.next_offset for stream in streams}
        """The offset in each partition below which no record violates a condition."""

    def add(self, condition: ExcludedRecords, indexes_of: Stream) -> None:
        """Add a condition that names the indexes of the partition `indexes_of`."""
        self.conditions[condition] = None
        if indexes_of not in self.indexes:
            self.indexes[indexes_of] = dict(indexes_of.indexes)

    def is_outdated(self, streams: Mapping[str, Stream]) -> bool:
        """Return whether the stream was replaced, or its partitions or indexes have changed."""
        first = self.streams[0]
        if streams.get(first.name) is not first or self.next_partition in streams:
            return True
        for stream, indexes in self.indexes.items():  # noqa: SIM110  # each check calls this
            if stream.indexes != indexes:
                return True
        return False

    def conflict(self, condition: ExcludedRecords, stream: Stream, offset: int) -> Refused:
        """Return the refusal for the record that violates a condition."""
        detail = f"the condition conflicts with the record at offset {offset}"
        if not self.is_in_topic:
            return _with_part_index(ConditionFailed(detail, actual=offset), condition.part_index)
        name = public_name(stream.name)
        detail += f" in {name}"
        if condition.partition not in (None, stream.name):
            topic = topic_of(name)
            detail += (
                f". A condition covers the whole topic, so read {topic} again, and not only one"
                " partition. If each partition has keys and values of its own on purpose, run: cute"
                f" stream alter {topic} --config partitioner=none"
            )
        refusal = ConditionFailed(detail, actual=offset, stream=name)
        return _with_part_index(refusal, condition.part_index)


class Guard:
    """All conditions of one command, and how far they have been checked.

    `check` returns HOLDS only if no applied record and no command ahead of it violates a condition.
    """

    leadership: LeadershipCheck | None = None

    def __init__(
        self,
        command: AppendBatch | Transact,
        watches: Sequence[StreamConditions],
        machine: StateMachine,
        *,
        knows_all: Callable[[], bool],
    ) -> None:
        """Create the guard.

        `knows_all` returns whether this node proposed every entry that is not applied yet.
        """
        self._command = command
        self._all = watches
        self.watches: dict[str, list[StreamConditions]] = {}
        """The conditions that cover each partition, by its name."""
        for watch in watches:
            for stream in watch.streams:
                self.watches.setdefault(stream.name, []).append(watch)
        self._machine = machine
        self._knows_all = knows_all
        self.cleared = 0
        """Number of the last command in flight that is known to violate no condition."""
        self._matcher: Matcher
        self._group: Group

    def join(self, matcher: Matcher) -> None:
        """Register the conditions with the shared `matcher`; must be called before `check`."""
        self._matcher = matcher
        self._group = matcher.join([(each.streams[0].id, each.conditions) for each in self._all])

    def check(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | FirstReceipt | Refused:
        """Check the conditions against the applied records and the commands in flight.

        `ahead` yields the commands in flight whose numbers are above `cleared`.
        """
        if not self._knows_all():
            return Verdict.WAIT  # the entries of an earlier leader are not in `ahead`
        # Duplicates are not left to apply, nor is a refused key or sequence: the commands ahead may
        # change how apply treats them, and it would write the records with no condition checked.
        if isinstance(duplicate := self._machine.duplicate_of(self._command), FirstReceipt):
            return duplicate
        try:
            for watch in self._all:
                if (verdict := self._check_applied(watch)) is not Verdict.HOLDS:
                    return verdict
            for number, command in ahead:
                if (verdict := self._check_in_flight(number, command)) is not Verdict.HOLDS:
                    return verdict
                self.cleared = number
        except Exception as error:
            names = ", ".join(each.streams[0].name for each in self._all)
            return refuse_after_error(names, error, None)
        return Verdict.HOLDS

    def _check_applied(self, watch: StreamConditions) -> Verdict | Refused:
        """Check the records that were applied since the last check."""
        if watch.is_outdated(self._machine.streams):
            return Verdict.RECHECK
        for stream, checked_to in watch.checked_to.items() if watch.conditions else ():
            if checked_to < stream.next_offset:
                verdict = self._check_partition(watch, stream)
                if verdict is not Verdict.HOLDS:
                    return verdict
        return Verdict.HOLDS

    def _check_partition(self, watch: StreamConditions, stream: Stream) -> Verdict | Refused:
        while (start := watch.checked_to[stream]) < stream.next_offset:
            if not self._matcher.spend(1):
                return Verdict.BEHIND
            batches = self._machine.cache.newest(stream.id, start, _CHECK_BYTES)
            if not batches:
                return Verdict.RECHECK
            for batch in batches:
                key = stream.name, batch.base_offset
                matches = self._matcher.matches(self._group, watch.streams[0].id, key, batch)
                if matches is None:
                    return Verdict.BEHIND
                if not matches.keys().isdisjoint(watch.conditions.keys()):
                    broken = next(each for each in watch.conditions if each in matches)
                    if isinstance(found := matches[broken], Exception):
                        return refuse_after_error(stream.name, found, broken.part_index)
                    return watch.conflict(broken, stream, found)
                watch.checked_to[stream] = batch.next_offset
        return Verdict.HOLDS

    def _check_in_flight(self, number: int, command: Command) -> Verdict:
        """Check whether an earlier command that is still in flight may violate the conditions."""
        if not self._matcher.spend(1):
            return Verdict.BEHIND
        if isinstance(command, AppendBatch):
            return self._check_pending_append((number, 0), command)
        if isinstance(command, DeleteStream | AddPartitions | PublishRestore):
            is_watched = any(topic_of(name) == command.name for name in self.watches)
            return Verdict.WAIT if is_watched else Verdict.HOLDS
        if isinstance(command, EndTransaction):
            staged = self._machine.open_transactions.staged_writes(command.producer[0])
            if any(name in self.watches for name in staged):
                return Verdict.WAIT  # its staged records are only in files
            # Its held batches can still change, so they are matched once it is applied.
            appends = self._machine.open_transactions.appends_of(command.producer[0])
            is_watched = any(append.stream in self.watches for append in appends)
            return Verdict.BEHIND if is_watched else Verdict.HOLDS
        for at, append in enumerate(appends_of(command)):
            if (verdict := self._check_pending_append((number, at), append)) is not Verdict.HOLDS:
                return verdict
        return Verdict.HOLDS

    def _check_pending_append(self, key: tuple[int, int], append: AppendBatch) -> Verdict:
        for watch in self.watches.get(append.stream, ()):
            if not watch.conditions:
                continue
            matches = self._matcher.matches(self._group, watch.streams[0].id, key, append)
            if matches is None:
                return Verdict.BEHIND
            if not matches.keys().isdisjoint(watch.conditions.keys()):
                return Verdict.WAIT
        return Verdict.HOLDS


class UnlessDuplicate:
    """A guard that refuses a command only once it is certain not to be a duplicate.

    A duplicate is served from the state and writes nothing to the log, so it succeeds even when
    disk space is low.
    """

    cleared = 0
    leadership: LeadershipCheck | None = None

    def __init__(
        self,
        command: Command,
        check_new: Callable[[], Refused | Verdict],
        machine: StateMachine,
        *,
        knows_all: Callable[[], bool],
    ) -> None:
        """Create the guard; `check_new` decides on the command if it is not a duplicate."""
        self._command = command
        self._check_new = check_new
        self._machine = machine
        self._knows_all = knows_all
        self._newest: int | None = None
        """Number of the newest command that was in flight at the first check."""

    def join(self, matcher: Matcher) -> None:
        """Do nothing: this guard matches no records."""

    def check(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | FirstReceipt | Refused:
        """Check the command against the state and `ahead`, the numbered commands in flight."""
        if not self._knows_all():
            return Verdict.WAIT  # the stream may have been deleted and recreated since
        duplicate = self._machine.duplicate_of(self._command)
        if isinstance(duplicate, FirstReceipt):
            return duplicate
        # The original may be in flight. Wait only for the commands that were ahead at first, or a
        # busy leader would never decide.
        if may_be_duplicate(self._command):
            numbers = [number for number, _ in ahead]
            if self._newest is None:
                self._newest = max(numbers, default=0)
            if numbers and numbers[0] <= self._newest:
                return Verdict.WAIT
        return self._check_new()


class SameStream:
    """A guard that lets a command pass only if its name belongs to the intended stream.

    It guards deletions, trims, changes of settings, and added partitions.
    """

    cleared = 0
    leadership: LeadershipCheck | None = None

    def __init__(
        self, name: str, stream_id: str, machine: StateMachine, *, knows_all: Callable[[], bool]
    ) -> None:
        self._name = name
        self._stream_id = stream_id
        self._machine = machine
        self._knows_all = knows_all

    def join(self, matcher: Matcher) -> None:
        """Do nothing: this guard matches no records."""

    def check(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | Refused:
        """Check the stream against the state and `ahead`, the numbered commands in flight."""
        if not self._knows_all():
            return Verdict.WAIT
        stream = self._machine.streams.get(self._name)
        if stream is None:
            return unknown_stream(self._name)
        if stream.identity != self._stream_id:
            detail = f"stream {self._name}: expected id {self._stream_id}, got {stream.identity}"
            return UnknownStream(detail, stream=self._name)
        topic = topic_of(self._name)
        for _, command in ahead:
            if isinstance(command, DeleteStream | PublishRestore) and command.name == topic:
                return Verdict.WAIT
        return Verdict.HOLDS


AnyGuard: TypeAlias = Guard | UnlessDuplicate | SameStream


def undecidable_refusal(detail: str, part_index: int | None, **facts: int | str) -> Refused:
    """Return the refusal for a condition that can be neither proved nor disproved.

    `actual` is -1, because clients treat a real offset as proof that an earlier attempt of
    the append failed too.
    """
    return _with_part_index(ConditionFailed(detail, actual=-1, **facts), part_index)


def refuse_after_error(stream: str, error: Exception, part_index: int | None) -> Refused:
    """Log an unexpected error in the check of a condition, and return the append's refusal."""
    reason = type(error).__name__
    logger.error(CHECK_FAILED, stream, reason, exc_info=error, extra=rate_limited())
    return undecidable_refusal(CHECK_FAILED % (stream, reason), part_index)


def _with_part_index(refusal: Refused, part_index: int | None) -> Refused:
    return refusal if part_index is None else attribute_refusal(refusal, "appends", part_index)


def appends_of(command: Command) -> Sequence[AppendBatch]:
    """Return the batches that the command carries."""
    if isinstance(command, HoldBatch):  # its commit may follow before it is applied
        return (command.append,)
    if isinstance(command, AppendBatch):
        return (command,)
    return command.appends if isinstance(command, Transact) else ()
