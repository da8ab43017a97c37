"""The choice of the names that have a series, when there are more than the setting allows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice, zip_longest
from typing import Final

from ...runtime import clock
from .census import ACTIVE_MS, UNREAD_SCORE, WAITING_MS, Census
from .figures import GroupFigures
from .pairs import Pair

KEPT_S: Final = 3_600.0
"""Shortest time for which a name keeps its series: alerts compare it with its past."""
ABANDONED_MS: Final = 7 * 86_400_000
"""Time without a commit after which a group may have to leave the active groups' half."""


class ExportedNames[K]:
    """A bounded set whose members stay for at least `KEPT_S`, if they still exist."""

    def __init__(self) -> None:
        self._added_at: dict[K, float] = {}

    def __contains__(self, name: object) -> bool:
        return name in self._added_at

    def __iter__(self) -> Iterator[K]:
        return iter(self._added_at)

    def __len__(self) -> int:
        return len(self._added_at)

    def retain(self, exists: Callable[[K], bool], bound: int) -> None:
        """Drop the names that are gone, and the newest ones if the bound was lowered."""
        kept = islice(filter(exists, self._added_at), bound)
        self._added_at = {name: self._added_at[name] for name in kept}

    def admit(self, candidates: Iterable[K], bound: int, replaceable: Iterable[K] = ()) -> None:
        """Add `candidates` in order: to free slots, then in place of old `replaceable` names."""
        now = clock.now()
        leaving = iter([name for name in replaceable if self._added_at[name] <= now - KEPT_S])
        for name in candidates:
            if name in self._added_at:
                continue
            if len(self._added_at) >= bound:
                if (old := next(leaving, None)) is None:
                    return
                del self._added_at[old]
            self._added_at[name] = now


def choose_streams(
    names: ExportedNames[str], census: Census, bound: int, exists: Callable[[str], bool]
) -> None:
    """Update `names` with the fastest-growing and the largest streams, alternately."""
    names.retain(exists, bound)
    ranked = dict.fromkeys(chain(*zip_longest(census.growing.top(), census.largest.top())))
    best = dict.fromkeys(islice((name for name in ranked if name and exists(name)), bound))
    names.admit(best, bound, [name for name in names if name not in best])


def choose_pairs(
    names: ExportedNames[Pair],
    census: Census,
    bound: int,
    exists: Callable[[Pair], bool],
    figures: Mapping[Pair, GroupFigures],
    now_ms: int,
) -> None:
    """Update `names` with the pairs that wait longest, given the `figures` of its members."""
    names.retain(exists, bound)
    active = {pair: score for pair, score in census.active.top().items() if exists(pair)}
    inactive = {pair: score for pair, score in census.inactive.top().items() if exists(pair)}
    if census.pair_count <= bound:
        names.admit([*active, *inactive], bound)
        return
    scores = active | {pair: max(score, active.get(pair, 0)) for pair, score in inactive.items()}

    def waits(pair: Pair) -> bool:
        known = figures.get(pair)
        if known is not None and (known.wait_ms >= WAITING_MS or not known.is_wait_known):
            return True
        return scores.get(pair, 0) >= WAITING_MS

    def caught_up() -> list[Pair]:
        return [pair for pair in names if not waits(pair)]

    def waiting_unused(for_ms: int) -> list[Pair]:
        measured = (pair for pair in names if pair in figures and pair not in active)
        unused = (pair for pair in measured if _is_unused(figures[pair], now_ms - for_ms))
        return list(filter(waits, unused))

    half = bound // 2
    names.admit(filter(waits, active), bound, caught_up() + waiting_unused(ABANDONED_MS)[half:])
    # A waiting group keeps its series, so the other half must stay free of inactive ones.
    room = max(0, half - len(waiting_unused(ACTIVE_MS)))
    newcomers = [pair for pair in inactive if pair not in names and waits(pair)]
    names.admit(newcomers[:room], bound, caught_up())
    with_unread = dict.fromkeys(pair for pair in active if active[pair] == UNREAD_SCORE)
    names.admit(with_unread, bound, [pair for pair in caught_up() if pair not in with_unread])
    names.admit((pair for pair in scores if not waits(pair)), bound)


def _is_unused(figures: GroupFigures, since_ms: int) -> bool:
    return not figures.members and figures.committed_at < since_ms
