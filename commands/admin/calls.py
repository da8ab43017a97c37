"""The requests of a change that covers many streams."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, TypeVar

from ...client.errors import CuteError, OutcomeUnknown, Refused

T = TypeVar("T")
R = TypeVar("R")

IN_FLIGHT: Final = 32
ADVISORY_S: Final = 1.0
"""Time limit of the requests for a warning, which must not hold up a script."""
INTERACTIVE_FACTOR: Final = 5
"""How much longer they may take if a person is about to decide by their result."""


async def map_concurrently(call: Callable[[T], Awaitable[R]], items: Iterable[T]) -> list[R]:
    """Return the result for each item, in order. The first error cancels the other calls."""
    remaining = enumerate(items)
    results: dict[int, R] = {}

    async def call_remaining() -> None:
        for number, item in remaining:
            results[number] = await call(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(IN_FLIGHT):
                tasks.create_task(call_remaining())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [results[number] for number in range(len(results))]


class Effort(Enum):
    """The requests and the time that a command spends on its warnings."""

    BRIEF = auto()
    """Short listings, and ADVISORY_S in all. Full listings could use up a script's byte quota."""
    FULL = auto()
    """Full listings, and the interactive time limit for each lookup."""
    PATIENT = auto()
    """Like FULL, but a lookup whose result is printed on stdout has only the client's timeout."""


class Checks:
    """Runs the lookups for one command's warnings, and collects their failures."""

    def __init__(self, effort: Effort) -> None:
        self._effort = effort
        self._started_at = time.monotonic()
        self.unchecked: list[str] = []
        """The subject of each failed lookup, with the reason."""

    @property
    def is_brief(self) -> bool:
        return self._effort is Effort.BRIEF

    async def run(self, subject: str, lookup: Awaitable[T], *, is_output: bool = False) -> T | None:
        """Return the result of a lookup; None if it fails or is slow.

        Invalid arguments are left for the change itself to report.
        """
        try:
            async with asyncio.timeout(self._limit_s(is_output=is_output)):
                return await lookup
        except (CuteError, TimeoutError, ValueError) as error:
            self.unchecked.append(f"{subject}: {str(error) or 'the lookup timed out'}")
            return None

    def _limit_s(self, *, is_output: bool) -> float | None:
        if self.is_brief:
            return self._started_at + ADVISORY_S - time.monotonic()
        if is_output and self._effort is Effort.PATIENT:
            return None
        return ADVISORY_S * INTERACTIVE_FACTOR


async def advisory(lookup: Awaitable[T], *, is_interactive: bool = False) -> T | None:
    """Return a result that only serves a warning; None if the lookup fails or is slow."""
    return await Checks(Effort.FULL if is_interactive else Effort.BRIEF).run("a warning", lookup)


@dataclass(slots=True)
class Outcome:
    """The result of a change, by the names of its streams."""

    done: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    """The reason for each stream that was certainly not changed."""
    unknown: dict[str, str] = field(default_factory=dict)
    """The reason for each stream that may have been changed."""


async def apply_each(change: Callable[[str], Awaitable[object]], names: Iterable[str]) -> Outcome:
    """Call `change` for each name. A refusal affects only its own name; an outage ends the run."""
    outcome = Outcome()
    is_available = True

    async def apply(name: str) -> None:
        nonlocal is_available
        if not is_available:
            outcome.failed[name] = "not attempted, because the cluster was unavailable"
            return
        try:
            await change(name)
        except OutcomeUnknown as error:
            outcome.unknown[name] = str(error)
            is_available = False
        except Refused as error:
            outcome.failed[name] = str(error)
            if error.retryable:
                is_available = False
        else:
            outcome.done.append(name)

    await map_concurrently(apply, names)
    outcome.done.sort()
    return outcome
