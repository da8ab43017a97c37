"""Deliberate bugs in conditions on keys."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from cute_logger.replication.api.conditions import unreached_refusal
from cute_logger.replication.api.writes import Writes
from cute_logger.replication.engine import guards
from cute_logger.replication.engine.engine import Engine
from cute_logger.replication.engine.guards import Guard, Verdict
from cute_logger.replication.state.commands import Command
from cute_logger.replication.state.machine import StateMachine
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import mutation

CLAIMS = Mode(
    "claims",
    {"kill_leader": 2, "transfer": 2, "power_leader": 1, "slow_disk": 1},
    fault_every_s=1.0,
    appenders=1,
    readers=0,
    consumers=0,
    workers=0,
    claimers=6,
    has_indexes=False,
    varies=False,
)


@mutation("what is under way breaks no condition", "Guard.check", CLAIMS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Guard.check

    def check(self: Guard, ahead: Iterator[tuple[int, Command]]) -> Any:
        return original(self, iter(()))

    patch.setattr(Guard, "check", check)


@mutation(
    "what was applied since a condition was judged breaks it not", "Guard._check_applied", CLAIMS
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Guard, "_check_applied", lambda self, watch: Verdict.HOLDS)


@mutation("a new leader judges before it knows its log", "Guard.__init__", CLAIMS, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    """Remove both waits for inherited entries, since either one protects the conditions."""
    patch.setattr(Engine, "_is_next_entry_inherited", lambda self: False)
    original = Guard.__init__

    def init(self: Guard, *args: Any, **facts: Any) -> None:
        original(self, *args, **facts | {"knows_all": lambda: True})

    patch.setattr(Guard, "__init__", init)


@mutation(
    "a new leader takes an offset that it has not applied for beyond the end",
    "Writes._check_conditions",
    CLAIMS,
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Writes._check_conditions

    async def judged(self: Writes, command: Any, conditions: Any, deadline: float) -> Any:
        if (refusal := unreached_refusal(self._engine.machine, conditions)) is not None:
            raise refusal
        return await original(self, command, conditions, deadline)

    patch.setattr(Writes, "_check_conditions", judged)


@mutation("a repeat breaks its own condition", "Guard.check", CLAIMS)
def _(patch: pytest.MonkeyPatch) -> None:
    """Make only apply detect duplicates."""
    patch.setattr(guards, "FirstReceipt", ())
    original = Guard.check

    def check(self: Guard, ahead: Iterator[tuple[int, Command]]) -> Any:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(StateMachine, "duplicate_of", lambda self, command: None)
            return original(self, ahead)

    patch.setattr(Guard, "check", check)
