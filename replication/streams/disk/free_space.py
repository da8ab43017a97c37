"""Free disk space, tracked so that appends are refused before a write can fail.

The disk is measured once a second. In between, bytes written to the write-ahead log are subtracted
twice, because a stream's file will hold them too. There are four thresholds:

    short      below the reserve     appends are refused while a majority or the leader is short
    full       below an eighth       a follower gets entries only if no majority has space
    critical   below a 32nd          compaction waits; a leader that has or needs such a disk takes
                                     only commands that free space
    the floor  `FLOOR_BYTES`         a full node takes no entry that would cross it

A lack of inodes has the same effects: see `inodes.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.folder.ballast import RESERVE_SHARE, BallastFiles

from ...runtime import clock
from ...runtime.runtime import Jobs, WorkerThread
from .forecast import Forecast
from .inodes import CRITICAL, FULL, Inodes

CHECK_S = 1.0
COPIES = 2
FULL_SHARE = 8
"""The disk counts as full when free space is below the reserve divided by this number."""
CRITICAL_SHARE = 32
FLOOR_BYTES = 512 * 1024
"""Space that log entries must leave free, for Raft votes and the WAL's next preallocation."""


class Capacity:
    def __init__(
        self,
        files: FileSystem,
        path: str,
        reserve_bytes: int,
        jobs: Jobs,
        forecast: Forecast,
        deferred_bytes: Callable[[], int] = int,
        inodes: Inodes | None = None,
    ) -> None:
        """Create the tracker of the disk that holds `path`.

        `deferred_bytes` is called on the streams thread, and returns the size of the writes for
        which disk space is not allocated yet.
        """
        self._deferred_bytes = deferred_bytes
        self.inodes = inodes
        self._ballast = files if isinstance(files, BallastFiles) else None
        self._files = files
        self._path = path
        self.reserve_bytes = reserve_bytes
        self._jobs = jobs
        self._forecast = forecast
        self._free_bytes: int | None = None
        self._ballast_bytes = 0
        self.disk_bytes: int | None = None
        """Size of the disk; None before the first measurement."""
        self._spent_bytes = 0
        self._is_measuring = False
        self._check_at = float("-inf")

    def poll(self) -> None:
        """Measure the disk if `CHECK_S` has passed, or if a write has found it full."""
        if self.inodes is not None:
            self.inodes.poll()
        if self._ballast is not None and (left := self._ballast.left_bytes) is not None:
            self._ballast.left_bytes = None
            self._free_bytes, self._ballast_bytes, self._check_at = 0, left, float("-inf")
        if not self._is_measuring and clock.now() >= self._check_at:
            self._is_measuring = True
            spent = self._spent_bytes
            self._jobs.run(WorkerThread.STREAMS, self._measure, partial(self._on_measured, spent))

    def _measure(self) -> tuple[int, int, int]:
        ballast, deferred = self._ballast, self._deferred_bytes()
        ballast_bytes = ballast.refill(self.reserve_bytes, deferred) if ballast is not None else 0
        free_bytes = self._files.free_bytes(self._path) - deferred
        return free_bytes, ballast_bytes, self._files.disk_bytes(self._path)

    def _on_measured(self, spent_before: int, done: Future[tuple[int, int, int]]) -> None:
        self._is_measuring = False
        self._check_at = clock.now() + CHECK_S
        self._free_bytes, self._ballast_bytes, self.disk_bytes = done.result()
        self._spent_bytes -= spent_before
        self._forecast.add_sample(self._free_bytes)

    def spend(self, size: int) -> None:
        """Account for `size` bytes written to the write-ahead log."""
        self._spent_bytes += COPIES * size

    @property
    def free_bytes(self) -> int | None:
        """Free bytes as last measured, minus the estimated writes since; None until measured."""
        if self._free_bytes is None:
            return None
        return max(0, self._free_bytes - self._spent_bytes)

    def _free_with_ballast(self) -> float:
        """Return the free bytes plus the ballast file's, which count towards the reserve."""
        if self._free_bytes is None:
            return float("inf")
        ballast_bytes = min(self._ballast_bytes, self.reserve_bytes // RESERVE_SHARE)
        return max(0, self._free_bytes + ballast_bytes - self._spent_bytes)

    def full_in_ms(self) -> int | None:
        """Return the forecast ms until free space falls to the reserve; None without a trend."""
        if self._free_bytes is None:
            return None
        gone_in_s = self._forecast.full_in_s(max(0, self._free_bytes - self.reserve_bytes))
        return None if gone_in_s is None else int(gone_in_s * 1000)

    def room_bytes(self) -> float:
        """Return the bytes that can be appended before the reserve is reached; may be negative."""
        room_bytes = (self._free_with_ballast() - self.reserve_bytes) / COPIES
        return min(room_bytes, -1.0) if self._lacks_inodes() else room_bytes

    def _lacks_inodes(self, share: float = 1) -> bool:
        return self.inodes is not None and self.inodes.is_below(share)

    def is_short(self) -> bool:
        """Return whether free space, or the number of free inodes, is below its reserve."""
        return self.room_bytes() < 0

    def is_full(self) -> bool:
        return self._free_with_ballast() < self.reserve_bytes // FULL_SHARE or self._lacks_inodes(
            FULL
        )

    def is_critical(self, size: int = 0) -> bool:
        """Return whether writing `size` bytes would leave free space critically low.

        The remaining space is then needed for the commands that free space, such as trims.
        """
        is_below = self._free_with_ballast() - size < self.reserve_bytes // CRITICAL_SHARE
        is_below = is_below or self._lacks_inodes(CRITICAL)
        return is_below or self.reserve_left_bytes() - size < FLOOR_BYTES // 2

    def measure_snapshot_room(self) -> float:
        """Return the bytes that the fetch of a snapshot may write now; on the streams thread.

        A fetch can fill the disk, or use up its inodes, between two periodic measurements.
        """
        if self.inodes is not None and self.inodes.is_full_now():
            return -1.0
        free_bytes, ballast_bytes, _ = self._measure()
        return free_bytes + ballast_bytes - FLOOR_BYTES

    def reserve_left_bytes(self) -> float:
        """Return the free bytes above `FLOOR_BYTES`, counting the ballast file as free."""
        if self._free_bytes is None:
            return float("inf")
        return self._free_bytes + self._ballast_bytes - self._spent_bytes - FLOOR_BYTES
