"""The unit of monitoring: a group in a whole stream, or on a pattern."""

from __future__ import annotations

from typing import NamedTuple

from ....common.partitions import is_global_order, topic_of
from ...model.partitions import partitions_of
from ...state.machine import StateMachine


class Pair(NamedTuple):
    group: str
    stream: str
    """Name of a stream with all its partitions, or a pattern such as `@orders-*`."""


def whole_name(position_name: str) -> str:
    """Return the `Pair.stream` of a position in a partition or on a pattern."""
    return position_name if is_global_order(position_name) else topic_of(position_name)


def position_names(machine: StateMachine, whole: str) -> list[str]:
    """Return the names under which groups can have positions in a stream, or on a pattern."""
    return [whole] if is_global_order(whole) else partitions_of(machine.streams, whole)


def has_position(machine: StateMachine, pair: Pair) -> bool:
    if machine.groups.find(*pair) is not None:  # usually, so the partitions need not be listed
        return True
    names = position_names(machine, pair.stream)
    return any(machine.groups.find(pair.group, name) is not None for name in names)
