"""Merges old segments into compacted ones: `PassWork` on the leader, `RunWork` on every node.

Everything here blocks and runs on the streams thread, a short step at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from cute_logger.storage.compaction.bitmap import BitmapReader, WrongBitmap
from cute_logger.storage.compaction.merge import Merge, MergedSegment, Run, swap
from cute_logger.storage.compaction.planner import PlannedMerge, Planner
from cute_logger.storage.compaction.sorted_keys import SortPlan
from cute_logger.storage.errors import DamagedBatch, OffsetOutOfRange
from cute_logger.storage.log.log import Log
from cute_logger.storage.segments.names import SegmentName

from ...model.derived_work import DISK_ERRORS
from ...state.compacted_run import CompactedRun
from ..disk.stream_files import StreamFiles
from .materialization import DueReference, SegmentCopy, build_run
from .schedule import Pass

STEP_BYTES = 64 << 10


class Outcome(Enum):
    CONTINUES = "goes on"
    WAITS = "the segments are not written yet"
    DONE = "done"
    DIFFERS = "differs from the leader's result"


def result_or_error[T](step: Callable[[], T]) -> T | Exception:
    """Call `step`, and return its result or its exception.

    Disk errors other than DamagedBatch are raised instead.

    A failed swap poisons its log, so the node still stops at its next write to that stream.
    """
    try:
        return step()
    except DamagedBatch as damage:
        return damage
    except DISK_ERRORS:
        raise
    except Exception as error:
        return error


def to_run(run: CompactedRun) -> Run:
    return Run(run.base_offset, run.end_offset, run.generation)


def merge_result_of(run: CompactedRun) -> MergedSegment:
    return MergedSegment(run.size_bytes, run.records, run.digest, run.bridge)


class RunWork:
    """Applies one committed compaction run to this node's files.

    It reproduces the leader's segment and swaps it in. The leader passes the segment that it has
    already written as `made`.
    """

    def __init__(
        self,
        files: StreamFiles,
        stream_id: int,
        run: CompactedRun,
        made: Merge | SegmentCopy | None = None,
    ) -> None:
        self.stream_id = stream_id
        self.run = run
        self._files = files
        self._merge = made
        self._bitmap: BitmapReader | None = None

    def step(self) -> tuple[int, Outcome]:
        """Do one step of the run; return the bytes read and the outcome.

        If it raises DamagedBatch, the run must be started again.
        """
        log = self._files.log_to_change(self.stream_id)
        if log is None:
            return 0, Outcome.WAITS
        if has_merged_segment(log, self.run.name):
            self.abandon()
            return 0, Outcome.DONE
        if self._merge is None:
            names = [each.name for each in log.sealed_segments()]
            if self.run.inputs[-1] not in names:
                return 0, Outcome.WAITS
            try:
                self._merge = self._begin(log)
            except ValueError:
                return 0, Outcome.DIFFERS
        size = 0
        if self._merge.made is None:
            try:
                size = self._step_merge(self._merge)
            except WrongBitmap:
                return 0, Outcome.DIFFERS
            if self._merge.made is None:
                return size, Outcome.CONTINUES
        if self._merge.made != merge_result_of(self.run):
            return size, Outcome.DIFFERS
        swap(log, to_run(self.run), self._merge.made, materializes=bool(self.run.staging_id))
        return size, Outcome.DONE

    def _begin(self, log: Log) -> Merge | SegmentCopy:
        if self.run.staging_id:
            return SegmentCopy(self._files, log, self.run.base_offset)
        self._bitmap = BitmapReader(self.run.bitmap)
        return Merge(log, to_run(self.run), keeps_positions=self.run.keeps_positions)

    def _step_merge(self, merge: Merge | SegmentCopy) -> int:
        if isinstance(merge, SegmentCopy):
            return merge.step()
        assert self._bitmap is not None
        return merge.step(STEP_BYTES, self._bitmap)

    @property
    def made(self) -> MergedSegment | None:
        """Size, record count and digests of the new segment; None until it is complete."""
        return self._merge.made if self._merge is not None else None

    @property
    def bytes_written(self) -> int:
        """Size of the new segment that this node made."""
        return self.made.size if self.made is not None else 0

    @property
    def records_removed(self) -> int:
        """Number of records that this node left out of the new segment."""
        merge = self._merge
        if merge is None or merge.made is None:
            return 0
        return merge.records_before - merge.made.records

    def abandon(self) -> None:
        if self._merge is not None:
            self._merge.abandon()
            self._merge = None


def has_merged_segment(log: Log, name: SegmentName) -> bool:
    """Return whether the log has this segment, or a later generation of it."""
    return any(
        each.base_offset <= name.base_offset < each.next_offset
        and each.generation >= name.generation
        for each in log.sealed_segments()
    )


class Step(NamedTuple):
    """The result of one step of the leader's compaction pass or staged segment copy."""

    size: int
    """Bytes read from segments."""
    run: CompactedRun | None = None
    """A run whose segment is written and durable; it must be committed before the next step."""
    below: int | None = None
    """Offset below which all records were processed, if the pass has ended."""
    sort_bytes: int = 0
    """Bytes written to the temporary files of a sort, or read from them."""


class PassWork:
    """The leader's compaction pass over a stream: selects records to keep and writes segments."""

    def __init__(
        self, files: StreamFiles, plan: Pass, keys_max: int, sort: SortPlan | None = None
    ) -> None:
        self.plan = plan
        self._files = files
        self._keys_max = keys_max
        self._sort = sort
        self._planner: Planner | None = None
        self._is_scanned = False
        self._planned: PlannedMerge | None = None
        self._bitmap: BitmapReader | None = None
        self._merge: Merge | None = None

    @property
    def is_sorting(self) -> bool:
        """True while the pass may have the temporary files of a sort; safe on any thread."""
        return self._planner is not None and self._planner.is_sorting

    def step(self) -> Step | None:
        """Do one step of the pass. Raises DamagedBatch, SortFailed.

        Return None if the segments were removed, or are not written yet.
        """
        log = self._files.log(self.plan.stream_id)
        if log is None:
            return None
        try:
            return self._step(log)
        except OffsetOutOfRange:
            return None

    def _step(self, log: Log) -> Step | None:
        if self._planner is None:
            sealed = log.sealed_segments()
            if not sealed or sealed[-1].next_offset < self.plan.end_offset:
                return None
            self._planner = Planner(
                log,
                cleaned_until=self.plan.cleaned_until,
                end_offset=self.plan.end_offset,
                tombstones_below=self.plan.tombstones_below,
                keys_max=self._keys_max,
                segment_bytes_max=self.plan.segment_bytes_max,
                sort=self._sort,
            )
        if self._merge is not None:
            return self._step_merge()
        if not self._is_scanned:
            sort_bytes_before = self._planner.sort_bytes
            size = self._planner.scan(STEP_BYTES)
            self._is_scanned = size is None
            return Step(size or 0, sort_bytes=self._planner.sort_bytes - sort_bytes_before)
        evaluated = self._planner.evaluate(STEP_BYTES)
        if evaluated is None:
            return Step(0, below=self._planner.below)
        size, planned = evaluated
        if planned is not None:
            self._planned, self._bitmap = planned, BitmapReader(planned.bitmap)
            self._merge = Merge(log, planned.run, keeps_positions=True)
        return Step(size)

    def _step_merge(self) -> Step:
        assert self._merge is not None
        assert self._planned is not None
        assert self._bitmap is not None
        size = self._merge.step(STEP_BYTES, self._bitmap)
        made, planned = self._merge.made, self._planned
        if made is None:
            return Step(size)
        names = [each.name for each in planned.segments]
        end_offset = planned.segments[-1].next_offset
        first_offset = self._merge.first_offset or 0
        run = CompactedRun(
            names,
            end_offset,
            planned.bitmap,
            *made,
            first_offset,
            keeps_positions=True,
            last_tombstone=planned.last_tombstone,
        )
        return Step(size, run)

    def detach(self) -> Merge | None:
        """Transfer ownership of the finished merge, to be swapped in."""
        merge, self._merge = self._merge, None
        return merge

    def abandon(self) -> None:
        if self._planner is not None:
            self._planner.close()
        if self._merge is not None:
            self._merge.abandon()
            self._merge = None


class MaterializationWork:
    """Copies one staged segment into its partition; the leader runs it as a one-run compaction."""

    def __init__(self, files: StreamFiles, plan: DueReference) -> None:
        self.plan = plan
        self._files = files
        self._move: SegmentCopy | None = None

    def step(self) -> Step | None:
        """Do one step of the copy. Raises DamagedBatch.

        Return None if the segment reference was removed, or is not written yet.
        """
        log, reference = self._files.log(self.plan.stream_id), self.plan.reference
        if log is None or not log.first_offset <= reference.base_offset < log.log_end_offset:
            return None
        self._move = self._move or SegmentCopy(self._files, log, reference.base_offset)
        try:
            size = self._move.step()
        except OffsetOutOfRange:
            return None
        return Step(size, build_run(reference, self._move.made) if self._move.made else None)

    def detach(self) -> SegmentCopy | None:
        """Transfer ownership of the finished segment, to be swapped in."""
        move, self._move = self._move, None
        return move

    def abandon(self) -> None:
        if (move := self.detach()) is not None:
            move.abandon()
