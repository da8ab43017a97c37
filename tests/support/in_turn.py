"""Fake `Runtime`s for tests, which use no threads or real timers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import FinishedFuture, WorkerThread
from cute_logger.storage.errors import StorageError

TICK_S = 1e-3


class AtOnce:
    """A Runtime that runs each job as soon as it is submitted."""

    def wall_ms(self) -> int:
        return 0

    def call_soon(self, callback: Callable[[], None]) -> None:
        callback()

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        assert when > clock.now()

    def run(
        self,
        thread: WorkerThread,
        job: Callable[[], object],
        done: Callable[[FinishedFuture], None],
    ) -> None:
        future = FinishedFuture()
        try:
            future.set_result(job())
        except (StorageError, OSError) as error:
            future.set_exception(error)
        done(future)

    def may_wait(self, seconds: float) -> bool:
        return False

    def run_quickly(self, thread: WorkerThread, job: object, done: object) -> None:
        raise AssertionError("was told not to wait")

    def token(self) -> str:
        return "0" * 32


class InTurn(AtOnce):
    """A Runtime whose jobs wait until the test runs them."""

    def __init__(self) -> None:
        self._waiting: list[Callable[[], None]] = []

    def run(
        self,
        thread: WorkerThread,
        job: Callable[[], object],
        done: Callable[[FinishedFuture], None],
    ) -> None:
        self._waiting.append(partial(super().run, thread, job, done))

    def run_job(self) -> bool:
        """Run the oldest job; return False if there is none."""
        if not self._waiting:
            return False
        self._waiting.pop(0)()
        return True

    def run_jobs(self) -> None:
        while self.run_job():
            pass


class Ringing(AtOnce):
    """A Runtime whose timers fire when the test triggers them."""

    def __init__(self) -> None:
        self.timers: list[tuple[float, Callable[[], None]]] = []

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        if when <= clock.now() + TICK_S:
            callback()
        else:
            self.timers.append((when, callback))
