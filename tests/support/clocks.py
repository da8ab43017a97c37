"""Shifting the wall clocks of processes, and hiding stalls from this one's monotonic clock."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_SITE: Final = Path(__file__).parent / "shifted_clock"
_PACKAGES: Final = ("cute_logger.", "pysyncobj.")
_TICK_S: Final = 0.02
_STEP_S_MAX: Final = 0.1
"""Longest time that a stall of the event loop counts for, under `hidden_stalls`."""


class Clock:
    """The wall clock of the processes whose commands start with `prefix`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.jump(0)

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that makes a Python process use this clock."""
        return ("env", f"PYTHONPATH={_SITE}", f"CLOCK_SHIFT_FILE={self._path}")

    def jump(self, shift_ms: int) -> None:
        """Set the clock to the true time plus `shift_ms`."""
        new = self._path.with_suffix(".new")
        new.write_text(str(shift_ms))
        os.replace(new, self._path)


@contextmanager
def hidden_stalls() -> Iterator[None]:
    """Stop this process's monotonic clock whenever the running event loop is stalled.

    A stall also stops the proxies and nodes on that loop, so a short time limit would take it for
    a silent link. The clock jumps forward to the true time after the block.
    """
    loop, true_now = asyncio.get_running_loop(), time.monotonic
    last_tick = (true_now(),) * 2  # one value, because other threads read it

    def now() -> float:
        if timer.cancelled():  # a library that was imported in the block keeps this function
            return true_now()
        true_at, shown_at = last_tick
        return shown_at + min(true_now() - true_at, _STEP_S_MAX)

    def tick() -> None:
        nonlocal last_tick, timer
        (true_at, shown_at), true = last_tick, true_now()
        last_tick = true, shown_at + min(true - true_at, _STEP_S_MAX)
        timer = loop.call_at(last_tick[1] + _TICK_S, tick)

    timer = loop.call_soon(tick)
    _replace_clock(true_now, now)
    try:
        yield
    finally:
        _replace_clock(now, true_now)
        timer.cancel()


def _replace_clock(old: Callable[[], float], new: Callable[[], float]) -> None:
    """Replace the clock in `time`, and in the modules of `_PACKAGES` that have a name for it."""
    modules = [each for name, each in [*sys.modules.items()] if name.startswith(_PACKAGES)]
    for module in time, *modules:
        for name, value in [*vars(module).items()]:
            if value is old:
                setattr(module, name, new)
