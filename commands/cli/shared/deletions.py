"""Deleting many streams or groups concurrently."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from ....client.errors import Refused

AT_A_TIME = 32
"""Number of deletions in flight."""


class Outcome(NamedTuple):
    deleted: list[str]
    missing: list[str]
    """Names already deleted: by another client, or by an attempt whose response was lost."""
    kept: list[str]


async def delete_all(
    delete: Callable[[str], Awaitable[object]],
    names: Iterable[str],
    *,
    missing_on: type[Refused],
    kept_on: type[Refused],
) -> Outcome:
    """Call `delete` for each name; print to stderr why a name was kept. Other errors propagate."""
    left, outcome = iter(names), Outcome([], [], [])

    async def delete_remaining() -> None:
        for name in left:
            try:
                await delete(name)
            except kept_on as error:
                print(f"cute: {name} was not deleted: {error.detail}", file=sys.stderr)
                outcome.kept.append(name)
            except missing_on:
                outcome.missing.append(name)
            else:
                outcome.deleted.append(name)

    await asyncio.gather(*(delete_remaining() for _ in range(AT_A_TIME)))
    return outcome
