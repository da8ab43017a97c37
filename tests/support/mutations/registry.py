"""The registry of deliberate bugs, and how soon the simulator must detect each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from cute_logger.testing.sim.engine.checks.checks import Violation
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.runner import simulate

FIRST_SEED = 0
SEEDS = 400
ONE_APPENDER = Mode(
    "one appender",
    appenders=1,
    readers=0,
    consumers=0,
    claimers=0,
    workers=0,
    duration_s=20.0,
    durability_share=0.0,
    has_indexes=False,
    has_operator=False,
    varies=False,
)
"""The cheapest mode. A bug that general modes find slowly adds only what it needs to this one."""

Break = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True)
class Mutation:
    name: str
    breaks: str
    """The function that the bug breaks."""
    break_it: Break
    mode: str | Mode
    is_rare: bool
    """Whether detection takes over about four seconds; if so, `detectors.toml` must list it."""
    provoke: Break | None = None
    """Makes a situation frequent that the bug needs, and that `SEEDS` seeds may not contain."""

    @property
    def mode_name(self) -> str:
        return self.mode if isinstance(self.mode, str) else self.mode.name


@dataclass(frozen=True)
class Noticed:
    seeds: int
    kind: str


MUTATIONS: dict[str, Mutation] = {}
_controls: dict[tuple[str, Break | None, int], list[Violation]] = {}
"""The violations without a bug, by mode, provocation and seed: many bugs share those."""


def mutation(
    name: str, breaks: str, mode: str | Mode, *, is_rare: bool = False, provoke: Break | None = None
) -> Callable[[Break], Break]:
    def register(break_it: Break) -> Break:
        MUTATIONS[name] = Mutation(name, breaks, break_it, mode, is_rare, provoke)
        return break_it

    return register


def play(mutation: Mutation, seeds: int = SEEDS) -> Noticed | None:
    """Inject the bug, and run seeds until one detects it; return None if none of `seeds` does.

    Raises AssertionError if that seed also fails without the bug, as when the product has it.
    """
    with pytest.MonkeyPatch.context() as patch:
        if mutation.provoke is not None:
            mutation.provoke(patch)
        if noticed := _first_violation(mutation, seeds):
            _check_control(mutation, FIRST_SEED + noticed.seeds - 1)
        return noticed


def _check_control(mutation: Mutation, seed: int) -> None:
    key = (repr(mutation.mode), mutation.provoke, seed)  # different modes may have the same name
    if key not in _controls:
        _controls[key] = simulate(mutation.mode, seed).violations
    violations = _controls[key]
    assert not violations, (
        f"seed {seed} of {mutation.mode_name} fails without the bug: {violations}"
    )


def _first_violation(mutation: Mutation, seeds: int) -> Noticed | None:
    with pytest.MonkeyPatch.context() as patch:
        mutation.break_it(patch)
        for number in range(seeds):
            for violation in simulate(mutation.mode, FIRST_SEED + number).violations[:1]:
                is_outdated = "TypeError(" in violation.text and " argument" in violation.text
                assert not is_outdated, f"the injected function has an old signature: {violation}"
                return Noticed(number + 1, violation.kind)
    return None
