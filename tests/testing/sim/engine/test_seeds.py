"""Simulated clusters keep their guarantees under every kind of fault."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from random import Random

import pytest

from cute_logger.testing.sim.engine.modes import MODES
from cute_logger.testing.sim.engine.runner import simulate
from support.extent import extent

SEEDS = extent(
    dict.fromkeys(MODES, 1) | {"evil": 2},
    dict.fromkeys(MODES, 4) | {"quiet": 2, "evil": 8, "members": 6},
)
"""Number of seeds by mode; `cute sim` can run any number."""
SHORT = 0.3
"""Only seeds whose run lasts at most this share of the mode's duration are used.

Sixty short runs take as long as ten long ones, and find as much.
"""


def sample() -> Iterator[tuple[str, int]]:
    for name, count in SEEDS.items():
        mode = MODES[name]
        seeds = (
            seed
            for seed in itertools.count(1000)
            if mode.variant_for(Random(f"mode {name} {seed}")).duration_s <= SHORT * mode.duration_s
        )
        yield from ((name, seed) for seed in itertools.islice(seeds, count))


RUNS = [*sample()]


@pytest.mark.parametrize(("mode", "seed"), RUNS, ids=[f"{mode}-{seed}" for mode, seed in RUNS])
def test_seed_violates_no_invariant(mode: str, seed: int) -> None:
    result = simulate(mode, seed)
    report = "\n".join([*map(str, result.violations), *result.lines[-60:]])
    assert not result.violations, report
