"""Shortens a schedule that fails, so that a person can follow it."""

from __future__ import annotations

from collections.abc import Iterator

from .cluster import Event, Shape
from .schedule import Schedule, replay

REPLAYS_MAX = 2500
SPANS = (64, 32, 16, 8, 4, 3, 2, 1)
"""The numbers of neighbouring events that are removed at once."""


def shrink(schedule: Schedule, rule: str) -> Schedule:
    """Return a schedule that is no longer than `schedule`, and breaks the same rule."""
    shrinker = _Shrinker(schedule, rule)
    previous = None
    while shrinker.best != previous:
        previous = shrinker.best
        for span in SPANS:
            shrinker.remove_spans(span)
        shrinker.simplify()
    return shrinker.best


class _Shrinker:
    def __init__(self, schedule: Schedule, rule: str) -> None:
        self.best = schedule
        self._rule = rule
        self._replays = 0

    def remove_spans(self, span: int) -> None:
        """Try to drop each run of `span` events, or to put one `quiesce` in its place."""
        for start in reversed(range(0, len(self.best.events), max(1, span // 2))):
            shape, events = self.best
            if start >= len(events):
                continue
            before, after = events[:start], events[start + span :]
            is_removed = self._attempt(Schedule(shape, before + after))
            if not is_removed and len(before) + 1 + len(after) < len(events):
                quiet = Event(events[start].node, "quiesce")
                self._attempt(Schedule(shape, [*before, quiet, *after]))

    def simplify(self) -> None:
        for name in ("entry_bytes", "is_cold", "has_subscribers", "lost_founders"):
            plain = self.best.shape._replace(**{name: Shape._field_defaults[name]})
            if plain != self.best.shape:
                self._attempt(Schedule(plain, self.best.events))
        for schedule in self._with_one_more_tick():
            self._attempt(schedule)

    def _with_one_more_tick(self) -> Iterator[Schedule]:
        for position in range(len(self.best.events)):
            events = list(self.best.events)
            if position < len(events) and not events[position].ticks:
                events[position] = events[position]._replace(ticks=True)
                yield Schedule(self.best.shape, events)

    def _attempt(self, schedule: Schedule) -> bool:
        if self._replays >= REPLAYS_MAX:
            return False
        self._replays += 1
        happened, violation = replay(schedule)
        if violation is None or violation.rule != self._rule:
            return False
        self.best = happened
        return True
