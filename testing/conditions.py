"""Evaluation of the coroutines that a condition of `wait_until` returns."""

from __future__ import annotations

import asyncio
from types import CoroutineType
from typing import Any, Final

from ..client import ClientUnusable

_ADVICE: Final = (
    "use the blocking client, from cute_cluster.client(), or"
    " `await asyncio.to_thread(cute_cluster.wait_until, …)` with a client that the test creates"
)


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def evaluate(
    coroutine: CoroutineType[Any, Any, Any],
    loop: asyncio.AbstractEventLoop | None,
    timeout_s: float,
) -> Any:
    """Run the coroutine on `loop` if another thread runs that, else on a new loop.

    Raises TypeError if the loop that it needs cannot run meanwhile.
    """
    refusal = f"condition: cannot await the coroutine {coroutine.__qualname__}"
    if running_loop() is not None:
        coroutine.close()
        raise TypeError(f"{refusal}, because wait_until blocks the event loop: {_ADVICE}")
    bounded = asyncio.wait_for(coroutine, timeout_s)
    try:
        if loop is not None and loop.is_running():
            return asyncio.run_coroutine_threadsafe(bounded, loop).result(timeout_s)
        # With a factory, the thread's current event loop is left as it is.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            return runner.run(bounded)
    except ClientUnusable as error:
        raise TypeError(f"{refusal} with its client: {_ADVICE}") from error
