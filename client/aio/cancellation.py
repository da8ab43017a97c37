"""Cleanup inside a cancelled scope of anyio, as when a visitor of a Starlette application leaves.

asyncio cancels one `await`, so an `__aexit__` can still wait. anyio cancels every `await` until its
scope is left.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from functools import wraps
from math import inf
from typing import Any, cast

from ..blocking.client_loop import ClientLoop

GRACE_S = 5.0
"""Longest time that one cleanup continues in a cancelled scope; enough for a failover."""


def shielded_cleanup[Cleanup: Callable[..., Coroutine[Any, Any, None]]](
    cleanup: Cleanup,
) -> Cleanup:
    """Let a coroutine function continue for `GRACE_S` after its scope of anyio is cancelled.

    If it finishes, the caller is cancelled at its next `await`. asyncio's own cancellation still
    interrupts it, and so does a scope's deadline that passes while it runs.
    """

    @wraps(cleanup)
    async def run(*args: Any, **options: Any) -> None:
        work = cleanup(*args, **options)
        await (_run_with_grace(work) if _may_be_in_scope() else work)

    return cast("Cleanup", run)


def _may_be_in_scope() -> bool:
    if not hasattr(sys.modules.get("anyio"), "CancelScope"):
        return False
    try:
        return not isinstance(asyncio.get_running_loop(), ClientLoop)
    except RuntimeError:  # under trio; the cleanup reports that
        return False


async def _run_with_grace(work: Coroutine[Any, Any, None]) -> None:
    anyio = sys.modules["anyio"]
    deadline = anyio.current_effective_deadline()  # -inf in a cancelled scope
    # The work gets its own task: behind a shield, this one could not notice the cancellation.
    task = asyncio.create_task(work)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        if anyio.current_effective_deadline() != -inf:
            await _interrupt(task)
            raise
        grace_s = GRACE_S
        if deadline != -inf:
            grace_s = min(grace_s, deadline - anyio.current_time())
        with anyio.CancelScope(shield=True):
            try:
                await asyncio.wait([task], timeout=grace_s)
            finally:
                await _interrupt(task)
        if task.cancelled():
            raise
    try:
        task.result()
    finally:
        del task  # a failure's traceback holds this frame: a cycle with the caller's too


async def _interrupt(task: asyncio.Task[None]) -> None:
    """Cancel `task` unless it is done, and wait until it has ended."""
    if not task.done():
        task.cancel()
        await asyncio.wait([task])
