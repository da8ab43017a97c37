"""A monotonic clock that stops while this whole process is stalled, and the tests that get it.

A stall also stops the nodes and proxies in the process, so a short time limit would take it for a
silent peer. By default a thread advances the clock, so a test that blocks its event loop still sees
time pass. Other processes, C libraries, blocking waits and the wall clock keep the true time.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from pathlib import Path
from subprocess import Popen
from typing import Any, Final

import pytest

from cute_logger.client.host.platforms import uptime_s as _true_uptime_s

TESTS: Final = Path(__file__).parents[1]
TICK_S: Final = 0.01
STEP_S_MAX: Final = 0.03
"""Longest time that one stall counts for."""
LOOP_STEP_S_MAX: Final = 0.1
"""Longest time that one iteration of the event loop counts for, if the loop advances the clock."""

FOLDER: Final = TESTS / "client"
"""The folder in which the clock is the default. In tests of nodes, a stall may reveal a fault."""
EXCLUDED_FOLDER: Final = FOLDER / "eventsourcing"
"""Its fixtures run nodes as processes."""
_TRUE_TIME: Final = re.compile(
    r"""
    subprocess | multiprocessing | fork | support\.command | ProcessCluster | cute_cluster
    | scope=                                            # fixtures that outlive a test
    | threading | to_thread | ThreadPool | time\.sleep  # blocking waits
    | \btime\(\) | time_ns | datetime\.now              # the wall clock
    | kafka | opentelemetry | uvloop                    # libraries with their own clocks
    | signal | settrace | setprofile | tracemalloc      # these would observe the clock's own code
    """,
    re.VERBOSE,
)
"""Words in a file whose tests may depend on the true time, so that they keep it by default."""

_PACKAGES: Final = ("cute_logger.", "pysyncobj.", "support.", "tests.")
_NAMES: Final = ("monotonic", "monotonicTime", "now", "uptime_s")
_true_monotonic: Final = time.monotonic


class _Clock:
    """The true time, less the stalls since `start`. It has no lock: signal handlers may read it."""

    def __init__(self) -> None:
        self._last_tick: tuple[float, float] | None = None
        """The true time and this clock's time at the last tick; None unless it is running."""
        self._suspended_s = 0.0
        """Lead of the clock of leases over the monotonic clock."""
        self._step_s_max = STEP_S_MAX

    def start(self, step_s_max: float) -> None:
        self._step_s_max = step_s_max
        self._suspended_s = _true_uptime_s() - _true_monotonic()
        true_now = _true_monotonic()
        self._last_tick = true_now, true_now

    def stop(self) -> None:
        self._last_tick = None

    def tick(self) -> None:
        self._last_tick = self._read()

    def monotonic(self) -> float:
        _, shown = self._read()
        return shown

    def uptime_s(self) -> float:
        if self._last_tick is None:
            return _true_uptime_s()
        return self.monotonic() + self._suspended_s

    def _read(self) -> tuple[float, float]:
        last_tick = self._last_tick  # first: a newer tick would make this reading go backward
        true_now = _true_monotonic()
        if last_tick is None:
            return true_now, true_now
        true_at, shown_at = last_tick
        return true_now, shown_at + min(true_now - true_at, self._step_s_max)


_clock: Final = _Clock()
"""The only instance, so that a module which keeps one of its methods stays right in later tests."""
_REPLACEMENTS: Final = ((_true_monotonic, _clock.monotonic), (_true_uptime_s, _clock.uptime_s))


@contextmanager
def steady_time() -> Iterator[None]:
    """Hide this process's stalls during the block. The clock then jumps to the true time."""
    has_ended = threading.Event()

    def advance() -> None:
        while not has_ended.wait(TICK_S):
            _clock.tick()

    ticker = threading.Thread(target=advance, name="steady clock", daemon=True)
    with _installed(STEP_S_MAX):
        ticker.start()
        try:
            yield
        finally:
            has_ended.set()
            ticker.join()


@contextmanager
def steady_loop_time() -> Iterator[None]:
    """Like `steady_time`, but the running event loop advances the clock.

    That also hides the loop's overload, which comes before any stall if it runs several nodes.
    """
    loop = asyncio.get_running_loop()

    def advance() -> None:
        nonlocal timer
        _clock.tick()
        timer = loop.call_later(2 * TICK_S, advance)

    with _installed(LOOP_STEP_S_MAX):
        timer = loop.call_soon(advance)
        try:
            yield
        finally:
            timer.cancel()


@contextmanager
def _installed(step_s_max: float) -> Iterator[None]:
    _replace(_REPLACEMENTS)
    _clock.start(step_s_max)
    try:
        yield
    finally:
        _clock.stop()
        _replace([(steady, true) for true, steady in _REPLACEMENTS])


@contextmanager
def steady_time_while_alone() -> Iterator[None]:
    """Like `steady_time`, but end it, with its thread, before another process starts."""
    with ExitStack() as steady:

        def ending_first(start: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(start)
            def end_and_start(*arguments: Any, **options: Any) -> Any:
                steady.close()
                return start(*arguments, **options)

            return end_and_start

        steady.enter_context(steady_time())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Popen, "__init__", ending_first(Popen.__init__))
            if hasattr(os, "fork"):
                patch.setattr(os, "fork", ending_first(os.fork))
            yield


def is_steady_by_default(file: Path, test: object) -> bool:
    """Return whether a test function and all its peers are taken to run on one event loop."""
    return inspect.iscoroutinefunction(test) and _is_steady_file(file)


@cache
def _is_steady_file(file: Path) -> bool:
    if not file.is_relative_to(FOLDER) or file.is_relative_to(EXCLUDED_FOLDER):
        return False
    return not _TRUE_TIME.search(file.read_text(encoding="utf-8"))


def _replace(pairs: Sequence[tuple[object, object]]) -> None:
    """Replace clocks in `time`, and in the modules of `_PACKAGES` that have a name for them."""
    modules = [module for name, module in [*sys.modules.items()] if name.startswith(_PACKAGES)]
    for names in map(vars, [time, *modules]):
        for name in names.keys() & _NAMES:
            for old, new in pairs:
                if names[name] is old:
                    names[name] = new
