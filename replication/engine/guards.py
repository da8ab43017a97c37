"""Conditions on a stream's records: none after an offset has a key, or matches a query.

Apply cannot look such things up: it only touches memory, and a secondary index is each node's own.
The leader can, and what it finds is final: an entry is committed only behind exactly the log that
the leader had in front of it when it proposed it. So the condition is judged when the command is
proposed, over everything in front of it: first, with time to look at indexes and files, over what
was applied then (`Watch.checked_to`); then, in the turn that proposes it, over what was applied
since and over the entries under way. Apply may still take or refuse those, so if one of them has
such a record the command waits until it is applied.

Whatever else refuses a command before it is proposed goes the same way (`UnlessRepeat`), as what it
repeats may be under way, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

from ...storage.batches.batch import BODY_BYTES_MAX, Batch
from ...storage.batches.codec import unpack
from ...storage.batches.record import StoredRecord, decode_rows
from ..errors import ConditionFailed, Refused
from ..state.commands import AppendBatch, Command, EndTransaction, HoldBatch, Transact
from ..state.machine import StateMachine
from ..state.recent import Recent
from ..state.repeats import FirstReceipt, may_be_repeat
from ..state.stream import Stream
from ..state.transactions import blame
from ..types import NoRecord

Accepts = Callable[[StoredRecord], bool]

_LOOK_BYTES = 1 << 20


class Verdict(Enum):
    HOLDS = auto()
    WAIT = auto()
    """A command under way may break the condition, or may itself be refused."""
    LOOK_AGAIN = auto()
    """The stream or an index was replaced, or memory lacks records applied since the check."""


class AppendCondition(NamedTuple):
    """A condition of an append, which may be part of a transaction."""

    stream: str
    condition: NoRecord
    part_index: int | None


class Watch:
    """One condition on one stream."""

    def __init__(
        self,
        stream: Stream,
        accepts: Accepts,
        checked_to: int,
        part_index: int | None = None,
        may_be_in: Callable[[bytes], bool] = lambda body: True,
    ) -> None:
        """`may_be_in` returns False for an uncompressed body that need not be decoded."""
        self.stream = stream
        self.indexes = dict(stream.indexes)
        """The definitions by which the condition was understood."""
        self.part_index = part_index
        """Number of the append within its transaction; None outside of one."""
        self._accepts = accepts
        self._may_be_in = may_be_in
        self._checked_to = checked_to
        """Offset below which no record breaks the condition."""

    def follow(self, recent: Recent) -> int | Verdict:
        """Check the newly applied records; return the offset of an offender, else a verdict."""
        while self._checked_to < self.stream.next_offset:
            batches = recent.newest(self.stream.id, self._checked_to, _LOOK_BYTES)
            if not batches:
                return Verdict.LOOK_AGAIN
            for batch in batches:
                found = self._first_in(batch)
                if found is not None:
                    return found
            self._checked_to = batches[-1].next_offset
        return Verdict.HOLDS

    def _first_in(self, batch: Batch) -> int | None:
        body = bytes(batch.unpacked())
        if not self._may_be_in(body):
            return None
        found = filter(self._accepts, batch.records_from(self._checked_to, body))
        return next((record.offset for record in found), None)

    def is_broken_by(self, append: AppendBatch) -> bool:
        """Return whether applying `append` would break the condition."""
        if append.stream != self.stream.name:
            return False
        body = bytes(unpack(append.codec, append.body, BODY_BYTES_MAX))
        return self._may_be_in(body) and any(
            self._accepts(StoredRecord(0, 0, key, value, headers or {}))
            for key, value, headers, _ in decode_rows(body)
        )


class Guard:
    """All conditions of one command."""

    def __init__(
        self,
        command: AppendBatch | Transact,
        watches: Sequence[Watch],
        machine: StateMachine,
        *,
        knows_all: Callable[[], bool],
    ) -> None:
        """`knows_all` returns whether this node proposed every entry that is not applied yet."""
        self._command = command
        self._watches = watches
        self._machine = machine
        self._knows_all = knows_all
        self.cleared = 0
        """Number of the last command under way that is known to break nothing."""

    def judge(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | FirstReceipt | Refused:
        """Judge the command by the state and by `ahead`, the numbered commands after `cleared`."""
        if not self._knows_all():
            return Verdict.WAIT  # the entries of an earlier leader are not in `ahead`
        # Not left to apply, nor is a refused key or sequence: the commands ahead may change what
        # apply makes of those, and it would write the records with no condition checked.
        if isinstance(repeat := self._machine.repeat_of(self._command), FirstReceipt):
            return repeat
        for watch in self._watches:
            if self._machine.streams.get(watch.stream.name) is not watch.stream:
                return Verdict.LOOK_AGAIN
            if watch.indexes != watch.stream.indexes:
                return Verdict.LOOK_AGAIN
            found = watch.follow(self._machine.recent)
            if isinstance(found, int):
                return condition_failed(found, watch.part_index)
            if found is not Verdict.HOLDS:
                return found
        for number, command in ahead:
            if self._may_be_broken_by(command):
                return Verdict.WAIT
            self.cleared = number
        return Verdict.HOLDS

    def _may_be_broken_by(self, command: Command) -> bool:
        if isinstance(command, EndTransaction):  # only files know what it links
            linked = self._machine.held.asides_of(command.producer[0])
            if any(watch.stream.name in linked for watch in self._watches):
                return True
        appends = _appends_of(command, self._machine)
        return any(watch.is_broken_by(append) for append in appends for watch in self._watches)


class UnlessRepeat:
    """A guard that refuses a command only once it is certain to repeat nothing.

    A repeat is answered from the state and costs the log nothing: its disk may be what is short.
    """

    cleared = 0

    def __init__(
        self,
        command: Command,
        judge_new: Callable[[], Refused | Verdict],
        machine: StateMachine,
        *,
        knows_all: Callable[[], bool],
    ) -> None:
        """`judge_new` returns the command's fate, as things stand by then, if it is no repeat."""
        self._command = command
        self._judge_new = judge_new
        self._machine = machine
        self._knows_all = knows_all
        self._newest: int | None = None
        """Number of the newest command that was under way at the first judgement."""

    def judge(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | FirstReceipt | Refused:
        """Judge the command by the state and by `ahead`, the numbered commands under way."""
        if not self._knows_all():
            return Verdict.WAIT  # the stream may have been deleted, and made again, since
        repeat = self._machine.repeat_of(self._command)
        if isinstance(repeat, FirstReceipt):
            return repeat
        # The original may be under way. Wait only for those that were ahead at first, or a busy
        # leader would never decide.
        if may_be_repeat(self._command):
            numbers = [number for number, _ in ahead]
            if self._newest is None:
                self._newest = max(numbers, default=0)
            if numbers and numbers[0] <= self._newest:
                return Verdict.WAIT
        return self._judge_new()


def condition_failed(offset: int, part_index: int | None) -> ConditionFailed:
    failed = ConditionFailed(f"the record at offset {offset} is in the way", actual=offset)
    if part_index is not None:
        blame(failed, "appends", part_index)
    return failed


def unproven(detail: str, part_index: int | None, **facts: int | str) -> ConditionFailed:
    """Return the refusal of a condition that no record breaks, but that cannot be proved.

    `actual` is -1: released clients take an offset for proof that an earlier attempt fails too.
    """
    failed = ConditionFailed(detail, actual=-1, **facts)
    if part_index is not None:
        blame(failed, "appends", part_index)
    return failed


def _appends_of(command: Command, machine: StateMachine) -> Sequence[AppendBatch]:
    if isinstance(command, HoldBatch):  # its commit may follow before it is applied
        return (command.append,)
    if isinstance(command, EndTransaction):
        return machine.held.appends_of(command.producer[0])
    if isinstance(command, AppendBatch):
        return (command,)
    return command.appends if isinstance(command, Transact) else ()
