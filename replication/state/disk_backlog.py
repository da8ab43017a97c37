"""The disk backlog: applied changes that this node has not written to its segment files yet."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import TypeAlias

from ...storage.batches.batch import Batch
from .batch_cache import BatchCache
from .compacted_run import CompactedRun
from .stream import Stream

PendingRun: TypeAlias = tuple[int, CompactedRun]
"""A stream's id, and a compaction run that is not yet applied to its files."""
COMPACTIONS_MAX = 64
"""Number of pending compaction runs at which apply pauses.

Runs that copy a staged segment into its partition do not count.
"""


class UnwrittenChanges:
    """One stream's applied batches and trims that are not yet written to its files."""

    __slots__ = (
        "end_offset",
        "first_offset",
        "is_emptied",
        "log_start_offset",
        "rolls",
        "runs",
        "size_bytes",
    )

    def __init__(self) -> None:
        self.runs: list[list[Batch]] = [[]]
        """Batches by segment: the first list extends the newest segment; each other starts one.

        If the last list is empty, its segment is too.
        """
        self.first_offset = 0
        """Offset at which a new stream begins; above 0 only in a restore."""
        self.rolls = 0
        """Number of new segments that follow a segment with records."""
        self.size_bytes = 0
        self.end_offset: int | None = None
        """End offset of the newest batch; None without a batch."""
        self.log_start_offset = 0
        """Offset to trim to once the batches are written; 0 if there was no trim."""
        self.is_emptied = False
        """True if all records were trimmed, so the newest segment is removed too."""


class DiskBacklog:
    """Applied changes that this node has not written to its segment files yet.

    Apply adds to it; checkpoints and the compactor take from it. It is not replicated: it differs
    between nodes, so no command's result may depend on it. While it is full, apply pauses.
    """

    def __init__(self, cache: BatchCache, unwritten_bytes_max: int) -> None:
        self._cache = cache
        self.unwritten: defaultdict[int, UnwrittenChanges] = defaultdict(UnwrittenChanges)
        """Applied batches and trims that are not yet written, by stream id."""
        self.unwritten_bytes = 0
        self.rolls = 0
        """Total of `UnwrittenChanges.rolls` so far."""
        self.finished_rolls = 0
        """Number of the rolls that were written, or dropped with their stream."""
        self.has_unwritten_reference = False
        """True if a segment reference is unwritten; it can be resolved only from the files."""
        self.is_copying_state = False
        """True while a checkpoint copies the state in steps, so that apply must pause."""
        self.created: list[Stream] = []
        self.deleted: list[int] = []
        """Ids of deleted streams whose files still exist."""
        self.deleted_by_command: set[int] = set()
        """Like `deleted`, but without staging streams, and also while a checkpoint removes them."""
        self.dropped = False
        """True if files of trimmed segments or deleted streams still exist."""
        self.compactions: deque[PendingRun] = deque()
        """Committed compaction runs that are not yet applied to the files, in log order."""
        self._runs_of_pass: Counter[int] = Counter()
        """Number of runs since a stream's last finished pass, by its id; too low after a start."""
        self.runs_wait_for_apply = False
        """True while runs may lack their inputs, and only later entries can make them obsolete."""
        self._unwritten_bytes_max = unwritten_bytes_max

    def has_room(self) -> bool:
        """Return False while apply must pause: for a large backlog, or for `is_copying_state`."""
        if self.unwritten_bytes >= self._unwritten_bytes_max or self.is_copying_state:
            return False
        return not (self.compactions and self.has_too_many_runs)  # saves a call for each entry

    @property
    def has_too_many_runs(self) -> bool:
        """True if `COMPACTIONS_MAX` or more compaction runs are pending, so apply must pause."""
        if self.runs_wait_for_apply:
            return False
        # Materializing a reference may wait for disk space, which only an applied trim or deletion
        # frees.
        runs = self.compactions
        return len(runs) >= COMPACTIONS_MAX and (
            sum(not run.staging_id for _, run in runs) >= COMPACTIONS_MAX
        )

    def behind_finished_passes(self) -> set[int]:
        """Return the ids of the streams with a pending run of a pass that has ended."""
        pending = Counter(stream_id for stream_id, run in self.compactions if not run.staging_id)
        return {each for each, count in pending.items() if count > self._runs_of_pass[each]}

    # ---- changes from apply

    def add(self, stream: Stream, batches: list[Batch], *, begins_segment: bool) -> None:
        """Queue batches of one segment; until they are written, readers get them from the cache."""
        size = self._cache.add(stream.id, *batches)
        unwritten = self.unwritten[stream.id]
        if begins_segment:
            unwritten.runs.append([])
            if batches[0].base_offset > stream.log_start_offset:
                unwritten.rolls += 1
                self.rolls += 1
        unwritten.runs[-1] += batches
        unwritten.end_offset = batches[-1].base_offset + batches[-1].span
        unwritten.size_bytes += size
        self.unwritten_bytes += size

    def begin_at_start(self, stream: Stream) -> None:
        """Make the files of a stream that was just created begin at its log start offset."""
        self.unwritten[stream.id].first_offset = stream.log_start_offset

    def end_segment(self, stream: Stream) -> None:
        unwritten = self.unwritten[stream.id]
        unwritten.runs.append([])
        unwritten.rolls += 1
        self.rolls += 1

    def trim(self, stream: Stream) -> None:
        """Queue a trim of the files to the stream's log start offset."""
        unwritten = self.unwritten[stream.id]
        unwritten.log_start_offset = stream.log_start_offset
        unwritten.is_emptied = not stream.segments.size_bytes

    def add_run_of_pass(self, stream: Stream, run: CompactedRun) -> None:
        self.compactions.append((stream.id, run))
        self._runs_of_pass[stream.id] += 1

    def end_pass(self, stream: Stream) -> None:
        self._runs_of_pass.pop(stream.id, None)

    def compacted_through(self, stream: Stream) -> int:
        """Return a bound on the Raft index of the records that have made compaction remove one."""
        segments = stream.segments
        if segments.swaps and not self._runs_of_pass[stream.id]:
            row = segments.row_at(stream.cleaned_until - 1)
            return 0 if row is None else row.last_index
        # A pass is unfinished, or may have been at this node's start. It covers sealed segments.
        sealed = [*segments.sealed()]
        is_thinned = segments.swaps or stream.cleaned_until or any(r.generation for r in sealed)
        return sealed[-1].last_index if sealed and is_thinned else 0

    def delete(self, stream: Stream) -> None:
        """Drop a deleted stream's pending work, and queue its files for removal."""
        self.compactions = deque(each for each in self.compactions if each[0] != stream.id)
        self.end_pass(stream)
        self._cache.forget_stream(stream.id)
        unwritten = self.unwritten.pop(stream.id, UnwrittenChanges())
        self.unwritten_bytes -= unwritten.size_bytes
        self.finished_rolls += unwritten.rolls
        self.deleted.append(stream.id)
        self.dropped = True

    # ---- progress of the disk

    def take_unwritten(self) -> dict[int, UnwrittenChanges]:
        """Return and clear the unwritten work; call `written` once it is in the files."""
        taken, self.unwritten = dict(self.unwritten), defaultdict(UnwrittenChanges)
        self.has_unwritten_reference = False
        return taken

    def mark_written(self, taken: dict[int, UnwrittenChanges]) -> None:
        """Record that the batches returned by `take_unwritten` are now in the streams' files."""
        for stream_id, written in taken.items():
            self.unwritten_bytes -= written.size_bytes
            self.finished_rolls += written.rolls
            if written.end_offset is not None:
                self._cache.mark_written(stream_id, written.end_offset)

    def remove_finished_runs(self, stream_id: int, done: Callable[[CompactedRun], bool]) -> None:
        """Remove a stream's pending compaction runs for which `done` returns True.

        The next checkpoint deletes the files that they replaced.
        """
        left: deque[PendingRun] = deque()
        end_offset = 0
        for of, run in self.compactions:
            if of == stream_id and done(run):
                end_offset = max(end_offset, run.end_offset)
            else:
                left.append((of, run))
        self.compactions = left
        self._cache.forget_replaced(stream_id, end_offset)
        self.dropped = True
