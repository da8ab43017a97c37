"""How the clients of a crowd behave, and the tasks that run them."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any

from .client import Client
from .connection import FAST, INTERRUPTED, Interrupted, Link
from .readers import READERS
from .writers import WRITERS

WAYS: dict[str, type[Client]] = {**READERS, **WRITERS}
BEHAVIOURS = ("idle", "slow", "stalled", "gone")


def link_for(behaviour: str, seconds: float, number: int) -> Link:
    """Return the link of a client that behaves in this way for the next `seconds`."""
    if behaviour == "idle":
        return FAST
    link = Link(slow_until=time.monotonic() + seconds) if behaviour == "slow" else INTERRUPTED
    return link._replace(has_default_socket=number % 2 == 1)


def keeps_going(behaviour: str) -> bool:
    """Return whether such a client completes its exchange."""
    return behaviour in ("idle", "slow")


async def behave(client: Client, behaviour: str, rng: random.Random) -> None:
    """Run a client until it is done or stalls. One that is `gone` comes back, again and again."""
    while True:
        with suppress(Interrupted):
            await client.run()
        if behaviour != "gone" or client.is_done:
            return
        client.close()
        await asyncio.sleep(rng.uniform(1, 3))


@asynccontextmanager
async def in_background(
    coroutines: Iterable[Coroutine[Any, Any, object]],
) -> AsyncIterator[list[asyncio.Task[object]]]:
    """Run coroutines during a block, and cancel them at its end. Raises the first one's error."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
            yield tasks
            for task in tasks:
                task.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
