"""Free inodes, tracked so that new streams and appends are refused before a file cannot be created.

The inodes that streams still need, for their folder and for unwritten segments, count as used. The
thresholds have the effects of those for bytes (`free_space.py`), and are shares of the inode
reserve:

    short      below the reserve     new streams are refused too
    full       below a half          a snapshot is not fetched either
    critical   below a quarter
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from cute_logger.storage.folder.ballast import BallastFiles
from cute_logger.storage.folder.spare_inodes import InodeCounts

from ...errors import DiskFull
from ...model.cluster_status import Health
from ...model.partitions import partitions_of
from ...runtime import clock
from ...runtime.runtime import WorkerThread
from .work_context import WorkContext

CHECK_S = 1.0
PER_STREAM: Final = 2
"""Inodes without which a stream cannot take a record: its folder and one segment."""
FULL: Final = 1 / 2
CRITICAL: Final = 1 / 4
NEAR: Final = 10_000
"""Distance from the reserve within which every new file is measured and reported at once."""


class _Measurement(NamedTuple):
    free: int
    """Free inodes, minus one for each open log that has no segment."""
    reserve: int
    log_count: int
    finished_rolls: int
    """The backlog's count before the measurement."""


class Inodes:
    """The inodes of the data disk. Nothing is refused if its file system reports none."""

    def __init__(self, context: WorkContext, health_of: Callable[[str], Health]) -> None:
        """Create the tracker; `health_of` returns the health of a member or of this node."""
        self._context = context
        self._files = context.files if isinstance(context.files, BallastFiles) else None
        self._health_of = health_of
        self._measured: _Measurement | None = None
        self._check_at = float("-inf")
        self._is_measuring = False
        self._claimed = 0
        """Inodes for the streams that are proposed and not applied yet."""

    def poll(self) -> None:
        files = self._files
        if files is None or self._is_measuring:
            return
        if clock.now() >= self._check_at or (files.has_new_names and self.is_near_reserve()):
            self._is_measuring, files.has_new_names = True, False
            measure = partial(self._measure, self._context.machine.backlog.finished_rolls)
            self._context.jobs.run(WorkerThread.STREAMS, measure, self._on_measured)

    def _measure(self, finished_rolls: int) -> _Measurement | None:
        assert self._files is not None
        self._files.spare_inodes.refill()
        counts, logs = self._files.spare_inodes.counts(), self._context.stream_files
        if counts is None:
            return None
        return _Measurement(
            counts.free - logs.empty_count, counts.reserve, logs.count, finished_rolls
        )

    def _on_measured(self, done: Future[_Measurement | None]) -> None:
        self._is_measuring, self._check_at = False, clock.now() + CHECK_S
        self._measured = done.result()

    def counts(self) -> InodeCounts | None:
        """Return the counts, allowing for streams and segments begun since they were measured."""
        if (measured := self._measured) is None:
            return None
        return InodeCounts(self._free_after(measured), measured.reserve)

    def _free_after(self, measured: _Measurement) -> int:
        machine = self._context.machine
        logs = len(machine.streams) + len(machine.staging_streams) + len(machine.backlog.deleted)
        free = measured.free - PER_STREAM * max(0, logs - measured.log_count)
        free -= max(0, machine.backlog.rolls - measured.finished_rolls)
        return max(0, free)

    def is_below(self, share: float = 1) -> bool:
        """Return whether fewer inodes are free than this share of the reserve."""
        measured = self._measured
        return measured is not None and self._free_after(measured) < measured.reserve * share

    def is_full_now(self) -> bool:
        """Measure whether the free inodes are below the threshold `FULL`; on the streams thread."""
        measured = self._measure(0) if self._files is not None else None
        return measured is not None and measured.free < measured.reserve * FULL

    def is_near_reserve(self) -> bool:
        measured = self._measured
        return measured is not None and self._free_after(measured) < measured.reserve + NEAR

    @contextmanager
    def reserve_for_partitions(self, name: str, partitions: int | None) -> Iterator[None]:
        """Hold the inodes for a stream's new partitions while they are proposed. Raises DiskFull.

        System streams may use the reserve, so that a backup can still be recorded.
        """
        streams = self._context.machine.streams
        new = (partitions or 1) - (len(partitions_of(streams, name)) if name in streams else 0)
        needed = PER_STREAM * max(0, new)
        if needed and self._context.core.is_leader and not name.startswith("_"):
            self._check(self._claimed + needed)
        self._claimed += needed
        try:
            yield
        finally:
            self._claimed -= needed

    def _check(self, needed: int) -> None:
        """Raise DiskFull if the leader or a majority lacks the inodes, or they would crash a node.

        A follower that is already short is passed over: it stops taking entries when it is full.
        """
        core = self._context.core
        nodes = (core.node_id, *(member.id for member in core.members.newest.members))
        counts = {node: self._counts_of(node) for node in nodes}
        lacking = {
            node: each
            for node, each in counts.items()
            if each is not None and each.free - needed + PER_STREAM < each.reserve
        }
        voters = core.members.newest.voters().keys()
        if (
            core.node_id in lacking
            or 2 * len(voters - lacking.keys()) <= len(voters)
            or any(each.reserve <= each.free < needed for each in lacking.values())
        ):
            found = "; ".join(
                f"{node} has {each.free} free, and keeps {each.reserve} in reserve"
                for node, each in lacking.items()
            )
            raise DiskFull(
                f"not enough inodes for new streams ({found}): delete unused streams",
                free_bytes=self._health_of(core.node_id).disk_free_bytes,
            )

    def _counts_of(self, node: str) -> InodeCounts | None:
        if node == self._context.core.node_id:
            return self.counts()  # computing its whole health would cost more than a new stream
        health = self._health_of(node)
        if health.disk_free_inodes is None or health.disk_reserve_inodes is None:
            return None
        return InodeCounts(health.disk_free_inodes, health.disk_reserve_inodes)
