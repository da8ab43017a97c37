"""The first check of conditions on keys and values; `engine/guards.py` says why it is exact."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ..engine.guards import AppendCondition, Guard, Watch, condition_failed
from ..errors import NotReady, unknown_stream
from ..search.searches import Searches
from ..state.commands import AppendBatch, Transact
from ..state.machine import StateMachine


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
    for name, condition, part_index in conditions:
        stream = machine.streams.get(name)
        if stream is None:
            raise unknown_stream(name)
        if condition.is_query:
            check_query_level(machine)
        query, start = searches.query(stream, condition.items), condition.after + 1
        # The condition's offset may lie ahead: a new leader has not applied everything yet.
        checked_to = max(stream.next_offset, start)
        watches.append(Watch(stream, query.accepts, checked_to, part_index))
        found = await searches.first_match(stream, query, range(start, checked_to))
        if found is not None:
            raise condition_failed(found, part_index)
    return Guard(command, watches, machine, knows_all=knows_all)


def check_query_level(machine: StateMachine) -> None:
    """Raise NotReady until all members know queries and indexes on arrays (feature level 6)."""
    if machine.feature_level < 6:
        raise NotReady(
            "a member of the cluster runs an older build, which knows neither queries nor indexes"
            " on arrays"
        )
