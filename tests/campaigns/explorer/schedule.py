"""A schedule: the shape of a cluster and a list of events. As text, it looks like this:

nodes=3 founders=3
A quiesce
A timer all         # a comment
B deliver A no-tick
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from cute_logger.replication.raft.fatal import Fatal

from .checks.records import Violation
from .cluster import EVENTS, Cluster, Event, Shape

NO_TICK = "no-tick"


class Schedule(NamedTuple):
    shape: Shape
    events: list[Event]


class Outcome(NamedTuple):
    happened: Schedule
    """The events that could happen, up to the one that failed."""
    violation: Violation | None


def as_violation(error: Exception | Fatal) -> Violation:
    """Return the violation that an error stands for: a real node exits on any exception."""
    if isinstance(error, Violation):
        return error
    violation = Violation(f"node exits with {type(error).__name__}", str(error))
    violation.__cause__ = error
    return violation


def replay(schedule: Schedule, log: Callable[[str], None] | None = None) -> Outcome:
    """Run the events, and skip those that cannot happen. `log` gets them and their messages."""
    happened = Schedule(schedule.shape, [])
    try:
        cluster = Cluster(schedule.shape)
        if log is not None:
            cluster.on_send = lambda source, peer, message: log(
                f"    # {source} to {peer}: {_describe(message)}"
            )
        for event in schedule.events:
            happened.events.append(event)
            if log is not None:
                log(_format_event(event))
            if not cluster.run(event):
                happened.events.pop()
    except (Exception, Fatal) as error:
        return Outcome(happened, as_violation(error))
    return Outcome(happened, None)


def format_schedule(schedule: Schedule) -> str:
    return "\n".join([format_shape(schedule.shape), *map(_format_event, schedule.events)])


def format_shape(shape: Shape) -> str:
    return " ".join(f"{name}={value}" for name, value in shape._asdict().items() if value)


def _format_event(event: Event) -> str:
    words = [event.node, event.name, *map(str, event.arguments)]
    return " ".join(words if event.ticks else [*words, NO_TICK])


def _describe(message: msgspec.Struct) -> str:
    fields = msgspec.structs.asdict(message)
    if "entries" in fields:
        fields["entries"] = ",".join(f"{entry.index}/{entry.term}" for entry in fields["entries"])
    values = (f"{name}={value}" for name, value in fields.items() if value)
    return " ".join([type(message).__name__, *values])


def parse_schedule(text: str) -> Schedule:
    """Return the schedule in `text`. Raises ValueError."""
    lines = [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
    if not lines:
        raise ValueError("expected a line such as `nodes=3 founders=3`, got no text")
    shape = _parse_shape(lines[0])
    return Schedule(shape, [_parse_event(words, shape) for words in lines[1:]])


def _parse_shape(words: list[str]) -> Shape:
    values = {}
    for word in words:
        name, _, value = word.partition("=")
        if name not in Shape._fields:
            raise ValueError(f"expected one of {', '.join(Shape._fields)}, got `{word}`")
        values[name] = _parse_value(value)
    return Shape(**values)


def _parse_event(words: list[str], shape: Shape) -> Event:
    if len(words) < 2 or words[0] not in list(shape.node_ids) or words[1] not in EVENTS:
        raise ValueError(f"expected a node and an event, got `{' '.join(words)}`")
    node, name, *rest = words
    arguments = tuple(_parse_value(word) for word in rest if word != NO_TICK)
    method, _ = EVENTS[name]
    try:
        inspect.signature(method).bind(Cluster, node, *arguments)
    except TypeError as error:
        raise ValueError(f"expected other arguments in `{' '.join(words)}`: {error}") from None
    return Event(node, name, arguments, ticks=NO_TICK not in rest)


def _parse_value(word: str) -> str | int:
    if word in ("True", "False"):
        return word == "True"
    return int(word) if word.isdecimal() else word
