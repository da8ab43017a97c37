"""The disk's free room, tracked so that appends are refused before a write can fail.

The disk is asked once a second; in between, what goes to the write-ahead log is counted off twice,
because a stream's file will hold it too. Two marks: below the reserve this node is *short* (it says
so, and no appends are taken while a majority or the leader is), far below it is *full* (it accepts
no entries any more). Between the two, deletes and trims still pass and make room.
"""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial

from ...storage.filesystem import FileSystem
from ..runtime import clock
from ..runtime.runtime import Jobs, WorkerThread
from .forecast import Forecast

LOOK_S = 1.0
COPIES = 2
FULL_SHARE = 8
"""Divisor of the reserve: with less than that share free, the disk counts as full."""


class Capacity:
    def __init__(
        self, files: FileSystem, path: str, reserve_bytes: int, jobs: Jobs, forecast: Forecast
    ) -> None:
        self._files = files
        self._path = path
        self.reserve_bytes = reserve_bytes
        self._jobs = jobs
        self._forecast = forecast
        self._free_bytes: int | None = None
        self.disk_bytes: int | None = None
        """Size of the disk; None before the first look."""
        self._spent_bytes = 0
        self._looking = False
        self._look_at = float("-inf")

    def poll(self) -> None:
        """Measure the disk if `LOOK_S` has passed."""
        if not self._looking and clock.now() >= self._look_at:
            self._looking = True
            spent = self._spent_bytes
            self._jobs.run(WorkerThread.STREAMS, self._look, partial(self._seen, spent))

    def _look(self) -> tuple[int, int]:
        return self._files.free_bytes(self._path), self._files.disk_bytes(self._path)

    def _seen(self, spent_before: int, done: Future[tuple[int, int]]) -> None:
        self._looking = False
        self._look_at = clock.now() + LOOK_S
        self._free_bytes, self.disk_bytes = done.result()
        self._spent_bytes -= spent_before
        self._forecast.see(self._free_bytes)

    def spend(self, size: int) -> None:
        """Count off `size` bytes that go to the write-ahead log."""
        self._spent_bytes += COPIES * size

    @property
    def free_bytes(self) -> int | None:
        """Free bytes at the last look, less those spent since; None before the first look."""
        if self._free_bytes is None:
            return None
        return max(0, self._free_bytes - self._spent_bytes)

    def full_in_ms(self) -> int | None:
        """Return the ms until the disk's trend reaches the reserve; None without a trend."""
        if self._free_bytes is None:
            return None
        gone_in_s = self._forecast.gone_in_s(max(0, self._free_bytes - self.reserve_bytes))
        return None if gone_in_s is None else int(gone_in_s * 1000)

    def room_bytes(self) -> float:
        """Return the bytes that may be appended above the reserve; negative below it."""
        free = self.free_bytes
        return float("inf") if free is None else (free - self.reserve_bytes) / COPIES

    def is_short(self) -> bool:
        """Return whether the reserve is touched."""
        return self.room_bytes() < 0

    def is_full(self) -> bool:
        free = self.free_bytes
        return free is not None and free < self.reserve_bytes // FULL_SHARE
