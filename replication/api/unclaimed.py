"""The way of a command's outcome to its caller, or to a stand-in if the caller has left.

A command that is in the log takes effect anyway, and somebody may have to undo that.
"""

from __future__ import annotations

import asyncio
from typing import Any

from ..engine.batcher import OnOutcome


def hand_over(future: asyncio.Future[Any], on_unclaimed: OnOutcome | None, outcome: Any) -> None:
    """Resolve the future that a caller awaits; if that was cancelled, call `on_unclaimed`."""
    if not future.done():
        future.set_result(outcome)
    elif on_unclaimed is not None:
        on_unclaimed(outcome)


def give_up(future: asyncio.Future[Any], on_unclaimed: OnOutcome | None) -> None:
    """Cancel such a future; if it has just been resolved, call `on_unclaimed` with its outcome."""
    future.cancel()
    if on_unclaimed is not None and not future.cancelled():
        on_unclaimed(future.result())
