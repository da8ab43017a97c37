"""Deadlines for storage libraries that hide their progress."""

from __future__ import annotations

import threading
from collections.abc import Callable
from math import inf

import pytest

from cute_logger.commands.backup import deadlines
from cute_logger.commands.backup.deadlines import Abandoned, Connection, Stalled, Watchdog


class System:
    """A file system whose probe stalls for `probe_s`, if that is not 0."""

    def __init__(self, probe_s: float = 0) -> None:
        self._probe_s = probe_s

    def info(self, path: str) -> None:
        if self._probe_s:
            raise Stalled(self._probe_s)


class SimulatedWatchdog(Watchdog):
    """Treats a float result as the call's duration, and records the limits of such calls."""

    def __init__(self) -> None:
        super().__init__(print)
        self.limits = list[float]()

    def run(self, function: Callable, limit_s: float, hidden_bytes: int = 0) -> object:
        if isinstance(result := function(), float):
            self.limits.append(limit_s)
            if result > limit_s:
                raise Stalled(limit_s)
        return result


def test_each_retry_has_twice_the_limit_and_a_new_connection() -> None:
    systems = set()

    def slow_read(system: System) -> float:
        systems.add(system)
        return 200.0

    watchdog = SimulatedWatchdog()
    assert Connection(System(), System, "root", has_deadlines=False).run(slow_read, watchdog) == 200
    assert watchdog.limits == [30, 60, 120, 240]
    assert len(systems) == 4


@pytest.mark.parametrize(("probe_s", "sent_bytes", "attempts"), [(60, 0, 1), (0, 1, 3), (0, 0, 8)])
def test_retries_end(probe_s: float, sent_bytes: int, attempts: int) -> None:
    connection = Connection(System(), lambda: System(probe_s), "root", has_deadlines=False)
    watchdog = SimulatedWatchdog()
    with pytest.raises(Stalled):
        connection.run(lambda _: inf, watchdog, sent_bytes)
    assert len(watchdog.limits) == attempts


def test_blocked_call_times_out_or_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "POLL_S", 0.01)
    released = threading.Event()
    watchdog = Watchdog()

    def cancel_and_block() -> None:
        watchdog.cancel()
        released.wait()

    try:
        with pytest.raises(Stalled):
            watchdog.run(released.wait, 0.01)
        with pytest.raises(Abandoned):
            watchdog.run(cancel_and_block, inf)
        with pytest.raises(Abandoned):
            watchdog.run(pytest.fail, inf)
    finally:
        released.set()
