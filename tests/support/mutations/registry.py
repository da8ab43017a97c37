"""The registry of deliberate bugs, and how soon the simulator must detect each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.runner import simulate

FIRST_SEED = 0
SEEDS = 400

Break = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True)
class Mutation:
    name: str
    breaks: str
    """The function that the bug breaks."""
    break_it: Break
    mode: str | Mode
    is_rare: bool
    """Whether detection takes over about four seconds; if so, `test_mutations.py` skips it."""

    @property
    def mode_name(self) -> str:
        return self.mode if isinstance(self.mode, str) else self.mode.name


@dataclass(frozen=True)
class Noticed:
    seeds: int
    kind: str


MUTATIONS: dict[str, Mutation] = {}


def mutation(
    name: str, breaks: str, mode: str | Mode, *, is_rare: bool = False
) -> Callable[[Break], Break]:
    def register(break_it: Break) -> Break:
        MUTATIONS[name] = Mutation(name, breaks, break_it, mode, is_rare)
        return break_it

    return register


def play(mutation: Mutation, seeds: int = SEEDS) -> Noticed | None:
    """Inject the bug, and run seeds until one detects it; return None if none of `seeds` does."""
    with pytest.MonkeyPatch.context() as patch:
        mutation.break_it(patch)
        for number in range(seeds):
            for violation in simulate(mutation.mode, FIRST_SEED + number).violations[:1]:
                return Noticed(number + 1, violation.kind)
    return None
