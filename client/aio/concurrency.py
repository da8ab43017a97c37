"""Concurrent tasks and requests that fail with one of the client's ordinary errors."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from ..errors import CuteError

REQUESTS_MAX = 16
"""Maximum number of requests in flight for one step that covers many partitions."""


async def run_together(works: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run coroutines until all have ended or one fails; unlike a TaskGroup, raise its own error."""
    tasks = [*map(asyncio.create_task, works)]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_tasks(*tasks)


async def cancel_tasks(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def for_each[T](
    items: Iterable[T], request: Callable[[T], Awaitable[object]], at_once: int = REQUESTS_MAX
) -> None:
    """Await `request` for each item, `at_once` at a time, and raise the first failure.

    A refusal in one partition does not keep the others from their turn. A retryable failure does,
    since each further request would probably wait for its timeout too.
    """
    pending = [*items][::-1]
    failures: list[CuteError] = []

    async def send_pending() -> None:
        while pending:
            try:
                await request(pending.pop())
            except CuteError as failure:
                failures.append(failure)
                if failure.retryable:
                    pending.clear()

    if len(pending) > 1:
        await run_together(send_pending() for _ in pending[:at_once])
    else:
        await send_pending()
    if failures:
        raise failures[0]
