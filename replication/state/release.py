"""Freeing a state machine's memory before another state is loaded.

Dropping a reference is not enough. A machine is part of reference cycles, which the garbage
collector finds late, and requests in flight may still hold it or one of its tables. Emptying the
tables would make such a request report that nothing exists. So they are removed instead, and any
later use of them raises NotReady.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final, NoReturn

from ..errors import NotReady
from .machine import StateMachine

STEP_STREAMS: Final = 500
_KEPT: Final = (
    "abandoned",
    "append_bytes_max",
    "applied_index",
    "applied_term",
    "cluster_id",
    "feature_level",
    "group_metadata",
    "log_time",
    "members",
    "members_index",
    "staging_streams",
    "tokens",
)
"""The attributes that a released machine still has: small ones that timers and monitoring read."""


class _Released:
    """The class of a released object. The original classes thus need no check on their paths."""

    def _refuse(self, *_: object) -> NoReturn:
        raise NotReady("this node is reloading its state", reason="recovering")

    __getattr__ = __getitem__ = __contains__ = __iter__ = __len__ = _refuse


def is_released(machine: object) -> bool:
    return isinstance(machine, _Released)


def release(machine: StateMachine) -> None:
    """Free the machine's tables at once."""
    for _ in release_in_steps(machine):
        pass


def release_in_steps(machine: StateMachine) -> Iterator[None]:
    """Free the machine's tables, and yield between steps. The first step makes it unusable."""
    streams = machine.with_staging_streams()
    tables = (
        machine.open_transactions,
        machine.restores,
        machine.groups.position_table,
        machine.groups.jobs,
        machine.producers,
        machine.backlog,
        machine.cache,
    )
    contents = _take_attributes(machine, _KEPT)
    for table in tables:
        contents += _take_attributes(table)
    while contents:
        yield
        contents.pop()
    while streams:
        yield
        for stream in streams[-STEP_STREAMS:]:
            stream.keys.replace_all([])  # a waiting reader holds its stream, but needs no keys
        del streams[-STEP_STREAMS:]


def _take_attributes(owner: object, kept: Collection[str] = ()) -> list[object]:
    """Make `owner` a released object, and return the values of the attributes that it loses."""
    attributes = vars(owner)
    owner.__class__ = _Released
    return [attributes.pop(name) for name in list(attributes) if name not in kept]
