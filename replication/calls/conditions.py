"""The leader's first check of an append's conditions; `engine/guards.py` says why it is exact."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ..engine.engine import Engine
from ..engine.guards import AppendCondition, Guard, Verdict, Watch, condition_failed, unproven
from ..errors import ConditionFailed, NotReady, Refused, unknown_stream
from ..search.query import Query
from ..search.searches import Searches
from ..state.commands import AppendBatch, Command, Transact
from ..state.machine import StateMachine
from ..state.stream import Stream
from ..types import NoRecord


async def guard_of(
    machine: StateMachine,
    searches: Searches,
    command: AppendBatch | Transact,
    conditions: Sequence[AppendCondition],
    *,
    knows_all: Callable[[], bool],
) -> Guard:
    """Check the conditions against the applied records, and return a guard for the later ones.

    Raises ConditionFailed, UnknownStream, and what a search raises: final unless the command is a
    repeat.
    """
    watches = []
    for watch, query, applied in _watched(machine, searches, conditions):
        watches.append(watch)
        found = await searches.first_match(watch.stream, query, applied)
        if found is not None:
            raise condition_failed(found, watch.part_index)
    return Guard(command, watches, machine, knows_all=knows_all)


def guard_at_once(
    machine: StateMachine,
    searches: Searches,
    command: AppendBatch,
    conditions: Sequence[AppendCondition],
    *,
    knows_all: Callable[[], bool],
) -> Guard | None:
    """Return what `guard_of` does; None where that may have to wait, or refuse."""
    watches = []
    try:
        for watch, query, applied in _watched(machine, searches, conditions):
            watches.append(watch)
            if searches.skip_on_loop(watch.stream, query, applied) < applied.stop:
                return None
    except Refused:
        return None
    return Guard(command, watches, machine, knows_all=knows_all)


def _watched(
    machine: StateMachine, searches: Searches, conditions: Sequence[AppendCondition]
) -> Iterator[tuple[Watch, Query, range]]:
    """Yield each condition's watch, its query, and the offsets that the watch leaves unchecked."""
    for name, condition, part_index in conditions:
        stream = machine.streams.get(name)
        if stream is None:
            raise unknown_stream(name)
        if condition.is_query:
            check_query_level(machine)
        if (refusal := _unreached(stream, condition, part_index)) is not None:
            raise refusal
        start = condition.after + 1
        query = searches.query(stream, condition.items, start=start).as_condition()
        checked_to = stream.next_offset
        watch = Watch(stream, query.accepts, checked_to, part_index, query.may_be_in)
        yield watch, query, range(start, checked_to)


def unreached(machine: StateMachine, conditions: Sequence[AppendCondition]) -> Refused | None:
    """Return the refusal of a condition on an offset that its stream does not have, if any.

    It is final only once this node has applied all that is committed: a follower may be ahead.
    """
    for name, condition, part_index in conditions:
        stream = machine.streams.get(name)
        if stream is not None and (refusal := _unreached(stream, condition, part_index)):
            return refusal
    return None


def _unreached(stream: Stream, condition: NoRecord, part_index: int | None) -> Refused | None:
    if condition.after < stream.next_offset:
        return None
    detail = (
        f"the condition names offset {condition.after}, which stream {stream.name} has not"
        f" reached: its next offset is {stream.next_offset}"
    )
    return unproven(detail, part_index, high_watermark=stream.next_offset)


class Confirmed:
    """A refusal without an entry, given once a majority has confirmed that this node leads.

    A leader that was deposed and does not know it would refuse by an old state. So would one that
    has not applied everything that is committed.
    """

    def __init__(
        self, engine: Engine, refusal: Callable[[], Refused | None], otherwise: Verdict
    ) -> None:
        """`otherwise` is the verdict without a majority, or if `refusal` returns None by then."""
        self._engine = engine
        self._refusal = refusal
        self._otherwise = otherwise
        self._is_confirmed: bool | None = None
        self._index = 0
        engine.read_barrier(self._answered)

    def _answered(self, index: int | None) -> None:
        self._is_confirmed = index is not None
        self._index = index or 0
        self._engine.pump()

    def judge(self) -> Refused | Verdict:
        """Return the fate of a command that repeats nothing."""
        if self._is_confirmed is None or self._engine.machine.applied_index < self._index:
            return Verdict.WAIT
        refusal = self._refusal() if self._is_confirmed else None
        return refusal or self._otherwise


def passed_offset(machine: StateMachine, command: Command) -> Refused | None:
    """Return the refusal that apply would give, if it is for an offset that has been passed."""
    refusal: Refused | None = None
    if isinstance(command, AppendBatch) and _is_passed(machine, command):
        stream = machine.streams[command.stream]
        refusal = stream.refusal_of(command, stream.next_offset)
    elif isinstance(command, Transact) and any(_is_passed(machine, a) for a in command.appends):
        refusal = machine.refusal_of_transaction(command, machine.applied_term)
        # An earlier part may rely on a command that is still under way.
        at = refusal.facts.get("part_index") if refusal is not None else None
        if not isinstance(at, int) or not _is_passed(machine, command.appends[at]):
            return None
    is_ruled_out = isinstance(refusal, ConditionFailed) and machine.repeat_of(command) is None
    return refusal if is_ruled_out else None


def _is_passed(machine: StateMachine, append: AppendBatch) -> bool:
    if append.if_offset is None:
        return False
    stream = machine.streams.get(append.stream)
    return stream is not None and append.if_offset < stream.next_offset


def check_query_level(machine: StateMachine) -> None:
    """Raise NotReady until all members know queries and indexes on arrays (feature level 6)."""
    if machine.feature_level < 6:
        raise NotReady(
            "a member of the cluster runs an older build, which knows neither queries nor indexes"
            " on arrays"
        )
