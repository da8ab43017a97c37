"""The requests of a change that covers many streams."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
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


async def advisory(lookup: Awaitable[T], *, is_interactive: bool = False) -> T | None:
    """Return a result that only serves a warning; None if the lookup fails or is slow.

    Invalid arguments are left for the change itself to report.
    """
    limit_s = ADVISORY_S * INTERACTIVE_FACTOR if is_interactive else ADVISORY_S
    try:
        async with asyncio.timeout(limit_s):
            return await lookup
    except (CuteError, TimeoutError, ValueError):
        return None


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
