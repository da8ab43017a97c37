"""The unit of monitoring: a group in a whole stream, or on a pattern."""

from __future__ import annotations

from typing import NamedTuple

from ...model.partitions import base_stream_name, partitions_of
from ...model.patterns import is_global_order
from ...state.machine import StateMachine


class Pair(NamedTuple):
    group: str
    stream: str
    """Name of a stream with all its partitions, or a pattern such as `@orders-*`."""


def whole_name(position_name: str) -> str:
    """Return the `Pair.stream` of a position in a partition or on a pattern."""
    return position_name if is_global_order(position_name) else base_stream_name(position_name)


def position_names(machine: StateMachine, pair: Pair) -> list[str]:
    """Return the names of the pair's positions; none if the group or the stream is gone."""
    is_pattern = is_global_order(pair.stream)
    names = [pair.stream] if is_pattern else partitions_of(machine.streams, pair.stream)
    return [name for name in names if machine.groups.find(pair.group, name) is not None]


def has_position(machine: StateMachine, pair: Pair) -> bool:
    is_in_first_partition = machine.groups.find(*pair) is not None
    return is_in_first_partition or bool(position_names(machine, pair))
