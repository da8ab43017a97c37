"""The streams' logs on disk. Everything here blocks, and runs on the streams thread.

Only the reads here resolve references: the callers of `read` get the staged batches instead.
"""

from __future__ import annotations

import logging
import posixpath
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.segment_reference import (
    is_numbered_reference,
    is_reference,
    rebase_batch,
    source_of,
)
from cute_logger.storage.deleted_files import create_zeroed, restore_folder
from cute_logger.storage.errors import DamagedBatch
from cute_logger.storage.filesystem import FileSystem, OsFileSystem
from cute_logger.storage.folder.ballast import BallastFiles
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.log.idle_segments import IdleSegments
from cute_logger.storage.log.log import (
    Log,
    LogConfig,
    LogState,
    build_missing_time_index,
    search_by_time,
)
from cute_logger.storage.log.verify import VerifyCursor, verify
from cute_logger.storage.segments.names import (
    SegmentName,
    name_in,
    remove_files,
    remove_new,
    segment_names,
    segment_paths,
)
from cute_logger.storage.segments.offset_index import POSITION_MAX
from cute_logger.storage.segments.store_pool import StorePool
from cute_logger.storage.segments.time_search import SearchBudget, SearchPaused

from ...runtime.descriptors import descriptor_shares
from ...state.disk_backlog import UnwrittenChanges
from .given_up import GivenUp
from .holds import Holds
from .local_extent import LocalExtent, fetch_boundaries

logger = logging.getLogger(__name__)

_CONFIG = LogConfig(segment_bytes_max=POSITION_MAX)
"""No size limit: apply decides when a segment is sealed."""
OPEN_SEGMENTS_MAX = 128
"""Maximum number of sealed segments kept open, over all streams, with indexes in memory.

That is enough for random reads in ten million records in segments of 16 MiB.
"""
SYNC_THREADS = 16
STEP_SYNC_COST = 64
"""The fsyncs in one step of a checkpoint, as `StorePool.sync_cost` counts them."""
REMOVED_AT_ONCE = 4
"""The most segments of a stream that are removed without yielding."""
STEP_LOGS = 1_000
"""The most logs that one step of a checkpoint visits."""
SEARCH_STEP_COST = 20_000
"""The work of a search by time in one job, as `SearchBudget` counts it."""
INDEX_STEP_COST = 4_000
"""The work on a missing time index after each step of the scrub; enough to keep up with it."""


def search_budget() -> SearchBudget:
    """Return the budget for a new search by time."""
    return SearchBudget(SEARCH_STEP_COST)


def sync_threads(files: FileSystem) -> int:
    """Return how many fsyncs may run at once, so that one commit of the journal covers them."""
    is_real = isinstance(files, OsFileSystem | BallastFiles)  # a simulation has no threads
    return SYNC_THREADS if is_real else 1


@contextmanager
def attributed_to_staging(staging_id: int) -> Iterator[None]:
    """Tag a DamagedBatch raised in the `with` block as belonging to the staging stream."""
    try:
        yield
    except DamagedBatch as damage:
        damage.side = staging_id
        raise


class StreamFiles:
    """The open logs of all streams, by stream id. Used only on the streams thread.

    Writes are not durable until `sync`. Files of deleted streams and trimmed segments stay until
    `remove`, so that the last checkpoint remains valid. Apply decides the segment boundaries.

    A checkpoint *captures* each log: it syncs the log and records its state. That takes many steps,
    and a log that is to change before its turn is captured first. So the captured states are all
    those of one moment, `begin_checkpoint_sync`.
    """

    def __init__(self, folder: DataFolder, files: FileSystem) -> None:
        self._folder = folder
        self._unpooled_files = files
        self._files = StorePool(
            files,
            descriptor_shares().stores,
            sync_threads(files),
            self._replace_lost,
            self._restore_folder,
        )
        self._logs: dict[int, Log] = {}
        self._empty: set[int] = set()
        """Ids of the logs whose next append may need a new file."""
        self.held = Holds(files, folder, self._logs)
        self.given_up = GivenUp()
        """The offsets whose segments may be hollow. The event loop may read it."""
        self._idle = IdleSegments(OPEN_SEGMENTS_MAX)
        self.detected_damage: list[tuple[int, DamagedBatch]] = []
        """Damage found while opening the logs, each with its stream's id."""
        self.lost_segments: deque[tuple[int, DamagedBatch]] = deque()
        """Like `detected_damage`, for the files found deleted since. The event loop takes them."""
        self._queued: deque[Callable[[], None]] = deque()
        self._is_capture_queued = False
        self._uncaptured: set[int] = set()
        self._captured: dict[int, LogState] = {}

    @property
    def deferred_bytes(self) -> int:
        """Bytes of written batches for which disk space is not allocated yet."""
        return self._files.deferred_room_bytes

    @property
    def count(self) -> int:
        return len(self._logs)

    @property
    def empty_count(self) -> int:
        """Number of logs without records."""
        return len(self._empty)

    def open(self, logs: Mapping[int, LogState], *, keeps_others: bool) -> None:
        """Open the logs up to their checkpointed lengths; a short file is opened for repair.

        Other streams' folders are removed as leftovers, unless `keeps_others` is set because a
        snapshot is being fetched into them. Other programs' files, such as `.DS_Store`, stay.
        """
        known = {self._folder.stream_folder(stream_id) for stream_id in logs}
        for name in filter(str.isdecimal, self._files.listdir(self._folder.streams_folder)):
            path = f"{self._folder.streams_folder}/{name}"
            if path not in known and not keeps_others:
                self._files.remove_folder(path)
        for stream_id, state in logs.items():
            self._open(stream_id, state)

    def create(self, stream_id: int) -> None:
        self._open(stream_id, LogState())

    def _open(self, stream_id: int, state: LogState) -> None:
        path = self._folder.stream_folder(stream_id)

        def on_damage(damage: DamagedBatch) -> None:
            if not self.given_up.covers(stream_id, damage.base_offset):
                self.detected_damage.append((stream_id, damage))

        self._logs[stream_id] = Log.open(
            path, _CONFIG, files=self._files, vouched=state, on_damage=on_damage, idle=self._idle
        )
        if not state.segments:
            self._empty.add(stream_id)

    def log(self, stream_id: int) -> Log | None:
        """Return the stream's log, if it exists."""
        return self._logs.get(stream_id)

    def log_to_change(self, stream_id: int) -> Log | None:
        """Like `log`, for a caller that may replace segments: a checkpoint captures it first."""
        if self._is_capture_queued:
            self.run_queued()
        self._sync_all_for_checkpoint([stream_id])
        return self._logs.get(stream_id)

    def queue(self, write: Callable[[], None]) -> None:
        """Queue a call for `run_queued`. The loop may use only this and `queue_checkpoint_sync`."""
        self._queued.append(write)

    def run_queued(self, count: int | None = None) -> None:
        """Make the first `count` queued calls, by default all that are queued now."""
        queued = self._queued
        for _ in range(len(queued) if count is None else min(count, len(queued))):
            queued[0]()  # after an error it stays first, so that nothing overtakes it
            queued.popleft()

    def write(
        self, streams: Mapping[int, UnwrittenChanges], compacting: Collection[int] = frozenset()
    ) -> None:
        """Append to the streams' files, without fsync, and trim them.

        Streams in `compacting` keep their trimmed segments: a pending compaction needs them.
        """
        if self._uncaptured:
            self._sync_all_for_checkpoint(streams)
        for stream_id, unwritten in streams.items():
            log = self._logs.get(stream_id)
            if log is None:
                continue
            if log.log_end_offset < unwritten.first_offset:
                log = self._begin_at(stream_id, unwritten.first_offset)
            log.keeps_trimmed = stream_id in compacting
            for number, batches in enumerate(unwritten.runs):
                if number:
                    log.roll(begins=not batches)
                log.append(batches)
            log.trim(unwritten.log_start_offset, keeps_newest=not unwritten.is_emptied)
            if log.log_start_offset < log.log_end_offset:
                self._empty.discard(stream_id)
            else:
                self._empty.add(stream_id)
        if not self._is_capture_queued:  # or the fsyncs follow at once
            self._files.start_writeback()

    def _begin_at(self, stream_id: int, offset: int) -> Log:
        """Open a new stream's log again, as if trims had removed the offsets below `offset`."""
        self._logs[stream_id].close()
        self._open(stream_id, LogState(offset, offset))
        return self._logs[stream_id]

    def read(self, stream_id: int, offset: int, bytes_max: int) -> list[Batch]:
        """Return whole batches from the one that holds `offset`.

        The list is empty if the stream is gone or ends there. Raises DamagedBatch;
        OffsetOutOfRange, also after a concurrent trim.
        """
        log = self._logs.get(stream_id)
        found = log.read(offset, bytes_max) if log is not None else []
        if found and is_reference(found[-1]):
            return found[:-1] or self._read_referenced_batches(found[-1], offset, bytes_max)
        return found

    def placed_batch(self, stream_id: int, offset: int) -> Batch | None:
        """Return a batch with the global position of `offset`, even if that is trimmed.

        Return None if the files are gone. Raises DamagedBatch, OffsetOutOfRange.
        """
        log = self._logs.get(stream_id)
        found = log.read(offset, 1, below_start=True) if log is not None else []
        if found and is_numbered_reference(found[0]):
            staging_id, _ = source_of(found[0])
            if staging_id not in self._logs:
                return None
            found = self._read_referenced_batches(found[0], offset, 1)
        return found[0] if found else None

    def read_bundled(self, stream_id: int, offsets: range, bytes_max: int) -> list[Batch]:
        """Like `read`, but return the small batches at the start of `offsets` as one `Bundle`."""
        log = self._logs.get(stream_id)
        if log is None or (bundle := log.read_bundle(offsets, bytes_max)) is None:
            return self.read(stream_id, offsets.start, bytes_max)
        if bundle.next_offset in offsets:
            with suppress(DamagedBatch):  # the next read begins there, and reports it
                rest = self.read(stream_id, bundle.next_offset, bytes_max - bundle.size)
                if rest and bundle.size + rest[0].size <= bytes_max:
                    return [bundle, *rest]
        return [bundle]

    def _read_referenced_batches(
        self, reference: Batch, offset: int, bytes_max: int
    ) -> list[Batch]:
        """Read the staged batches that `reference` points to, with the partition's offsets.

        They are always on disk: they are written no later than the reference, and removed no
        earlier.
        """
        staging_id, start = source_of(reference)
        with attributed_to_staging(staging_id):
            at, end = start + offset - reference.base_offset, start + reference.span
            found = self._logs[staging_id].read(at, bytes_max, end=end)
        return [rebase_batch(reference, batch, reference.chain) for batch in found]

    def read_at_time(
        self, stream_id: int, timestamp: int, start: int, budget: SearchBudget
    ) -> tuple[int, list[Batch]]:
        """Return an offset below which all records are older than `timestamp` (ms), and its batch.

        The offset is at least `start`; the batch is returned only if a file has it. Raises
        DamagedBatch, SearchPaused; OffsetOutOfRange after a trim.
        """
        log = self._logs.get(stream_id)
        if log is None or start >= log.log_end_offset:
            return start, []
        offset = search_by_time(log, timestamp, start, budget)
        return offset, self.read(stream_id, offset, 1)

    def lower_bound_for_time(
        self, stream_id: int, timestamp: int, start: int, budget: SearchBudget
    ) -> int:
        """Like `read_at_time`, but return only an offset, and by the time indexes alone."""
        log = self._logs.get(stream_id)
        if log is None or start >= log.log_end_offset:
            return start
        return search_by_time(log, timestamp, start, budget, is_exact=False)

    def extend_time_index(self, stream_id: int, offset: int) -> None:
        """Build a part of the time index of the segment that holds `offset`, if it lacks one."""
        with suppress(SearchPaused, DamagedBatch):  # the scrub is about to find that damage
            build_missing_time_index(self._logs[stream_id], offset, SearchBudget(INDEX_STEP_COST))

    # ---- damage

    def _restore_folder(self, folder: str) -> None:
        """Create a stream's folder again if it was deleted."""
        self._folder.check_not_moved()
        restore_folder(self._unpooled_files, self._folder.streams_folder)
        restore_folder(self._unpooled_files, folder)

    def _replace_lost(self, path: str, size: int) -> bool:
        """Fill a deleted segment with zeros, as a start does, so that it is repaired as damage."""
        folder = posixpath.dirname(path)
        self._restore_folder(folder)
        logger.error("a segment was deleted: fetching it from another node", extra={"path": path})
        create_zeroed(self._unpooled_files, path, size)
        if size and (name := name_in(path)) is not None:
            stream_id = int(posixpath.basename(folder))
            base = name.base_offset
            damage = DamagedBatch(path, 0, "the file was deleted", base_offset=base, offset=base)
            self.lost_segments.append((stream_id, damage))
        return True

    def restore_deleted(self, path: str) -> None:
        """Write a deleted segment again now, if it is open; a checkpoint retries after an error."""
        self._folder.check_not_moved()
        for _ in self._restore_deleted_steps(only_path=path):
            pass

    def holds(self, stream_id: int, offset: int) -> bool:
        """Return whether a segment file covers `offset`, even if it is damaged."""
        if self.given_up.covers(stream_id, offset):
            return False
        log = self._logs.get(stream_id)
        return log is not None and log.first_offset <= offset < log.log_end_offset

    def copy(self, stream_id: int, offset: int, bytes_max: int, generation: int) -> bytes | None:
        """Return verified batches from `offset` on, for another node. Raises DamagedBatch.

        Return None if they are missing, or in a segment of another generation.
        """
        if self.generation_at(stream_id, offset) != generation:
            return None
        batches = self._logs[stream_id].read(offset, bytes_max, below_start=True)
        return b"".join(batch.data for batch in batches)

    def check(self, stream_id: int, name: SegmentName, position: int, length: int) -> None:
        """Check a range of a segment, unless it was trimmed or replaced. Raises DamagedBatch."""
        if self.generation_at(stream_id, name.base_offset) == name.generation:
            self._logs[stream_id].check(name.base_offset, position, length)

    def generation_at(self, stream_id: int, offset: int) -> int | None:
        """Return the generation of the segment that holds `offset`; None if none does."""
        if not self.holds(stream_id, offset):
            return None
        return self._logs[stream_id].generation_at(offset)

    def repair(self, stream_id: int, offset: int, data: bytes) -> tuple[VerifyCursor, int]:
        """Overwrite damaged batches with a peer's copy. Raises BadCopy, DamagedBatch.

        Return the cursor at which to continue verifying, and the bytes written.
        """
        log = self._logs[stream_id]
        last, written = log.mend(offset, data)
        return VerifyCursor(last.next_offset, None, log.chain.after(last), log.swaps), written

    def verify(
        self, stream_id: int, at: VerifyCursor, bytes_max: int
    ) -> tuple[VerifyCursor, int] | None:
        """Verify the next batches. Raises DamagedBatch.

        Return the next cursor and the bytes checked, or None at the end.
        """
        if self.given_up.covers(stream_id, at.offset):
            at = VerifyCursor(self.given_up.end_of(stream_id))
        log = self._logs.get(stream_id)
        if log is None or at.offset >= log.log_end_offset:
            return None
        return verify(log, at, bytes_max)

    def skip_segment(self, stream_id: int, offset: int) -> VerifyCursor:
        """Return the cursor that continues verification after the segment that holds `offset`."""
        if not self.holds(stream_id, offset):
            return VerifyCursor(offset)
        return VerifyCursor(self._logs[stream_id].segment_range(offset).stop)

    # ---- checkpoints

    def queue_checkpoint_sync(self) -> None:
        """Queue `begin_checkpoint_sync` after the writes that are queued now."""
        self._is_capture_queued = True
        self._queued.append(self.begin_checkpoint_sync)

    def begin_checkpoint_sync(self) -> None:
        """Fix the moment whose state `checkpoint_sync_steps` makes durable."""
        self._is_capture_queued = False
        self._uncaptured, self._captured = set(self._logs), {}

    def checkpoint_sync_steps(self, states: dict[int, LogState]) -> Iterator[None]:
        """Capture all logs, yielding between steps; then add their states to `states`."""
        yield from self._restore_deleted_steps()
        yield from self._sync_in_steps(sorted(self._uncaptured), self._sync_for_checkpoint)
        states.update(self._captured)
        self._captured = {}

    def sync_steps(self) -> Iterator[None]:
        """Sync all streams' files, yielding between steps."""

        def sync_unless_removed(stream_id: int) -> None:
            if stream_id in self._logs:
                self._logs[stream_id].sync()

        return self._sync_in_steps(list(self._logs), sync_unless_removed)

    def _sync_in_steps(self, stream_ids: list[int], sync: Callable[[int], None]) -> Iterator[None]:
        waiting = deque(stream_ids)
        while waiting:
            cost_max = self._files.sync_cost + STEP_SYNC_COST
            with self._files.batched_syncs():
                for _ in range(min(STEP_LOGS, len(waiting))):
                    sync(waiting.popleft())
                    if self._files.sync_cost >= cost_max:
                        break
            if waiting:
                yield
        self._files.check_syncs()

    def _restore_deleted_steps(self, only_path: str | None = None) -> Iterator[None]:
        """Write the open segments again that another program has deleted, yielding between steps.

        Writes and fsyncs of such a file succeed, but do not make its records durable.
        """
        restore_folder(self._files, self._folder.streams_folder)
        for count, store in enumerate(self._files.open_stores(), 1):
            try:
                if only_path in (None, store.path) and self._files.restore_if_deleted(store):
                    logger.error(
                        "a segment was deleted: wrote it again", extra={"path": store.path}
                    )
                    yield
            except OSError as error:
                facts = {"path": store.path, "error": str(error)}
                logger.error("a segment was deleted, and cannot be written again", extra=facts)
            if count % STEP_LOGS == 0:
                yield

    def _sync_all_for_checkpoint(self, stream_ids: Iterable[int]) -> None:
        with self._files.batched_syncs():
            for stream_id in stream_ids:
                self._sync_for_checkpoint(stream_id)

    def _sync_for_checkpoint(self, stream_id: int) -> None:
        if stream_id in self._uncaptured:
            self._captured[stream_id] = self._logs[stream_id].sync()
            self._uncaptured.remove(stream_id)

    def sync(self) -> dict[int, LogState]:
        """Sync all streams' files at once, and return each log's durable state, by stream id."""
        with self._files.batched_syncs():
            return {stream_id: log.sync() for stream_id, log in self._logs.items()}

    def remove(self, stream_ids: Sequence[int]) -> None:
        """Delete the files of these streams, and all trimmed segments.

        Call it only after a checkpoint has recorded the last `sync`.
        """
        for stream_id in stream_ids:
            for _ in self.remove_stream(stream_id):
                pass
        for log in self.logs_with_trimmed().values():
            log.remove_trimmed()

    def remove_stream(self, stream_id: int) -> Iterator[None]:
        """Delete the files of a stream that the newest checkpoint does not list, unless held.

        It yields between segments. If the caller stops there, another call removes the rest.
        """
        if (log := self._logs.pop(stream_id, None)) is not None:
            log.close()
        self._empty.discard(stream_id)
        folder = self._folder.stream_folder(stream_id)
        kept = set((yield from self.held.retain_segments(stream_id)))
        obsolete = [name for name in self._stored_segments(folder) if name not in kept]
        yield from self._remove_all_but_last(folder, obsolete)
        if not self._files.exists(folder):
            return
        if retained := self.held.retained_segments(stream_id):
            names = self._files.listdir(folder)
            remove_new(self._files, folder, names)
            remove_files(self._files, folder, names, retained)
        else:
            self._files.remove_folder(folder)

    def remove_trimmed(self, stream_id: int, checkpointed: LogState | None) -> Iterator[None]:
        """Delete a stream's trimmed and replaced segments, unless they are held or `checkpointed`,
        the stream's state in the newest checkpoint, lists them. It yields between segments.
        """
        log = self._logs[stream_id]
        listed = checkpointed.names() if checkpointed else []
        kept = (yield from self.held.retain_segments(stream_id, listed)) if checkpointed else []
        folder = self._folder.stream_folder(stream_id)
        needed = {*listed, *kept}
        obsolete = [
            name
            for name in self._stored_segments(folder)
            if name not in needed and _has_left(log, name)
        ]
        yield from self._remove_all_but_last(folder, obsolete)
        self._restore_folder(folder)
        log.remove_trimmed(checkpointed, kept)

    def _stored_segments(self, folder: str) -> list[SegmentName]:
        return segment_names(self._files.listdir(folder)) if self._files.exists(folder) else []

    def _remove_all_but_last(self, folder: str, names: list[SegmentName]) -> Iterator[None]:
        """Remove segments one by one; the caller's cleanup takes the last `REMOVED_AT_ONCE`."""
        for name in names[:-REMOVED_AT_ONCE]:
            for path in filter(self._files.exists, segment_paths(folder, name)):
                self._files.remove(path)
            yield

    def logs_with_trimmed(self) -> dict[int, Log]:
        """Return the logs that have files of trimmed or replaced segments, by stream id."""
        return {stream_id: log for stream_id, log in self._logs.items() if log.has_trimmed}

    def local_extents(self, wanted: Mapping[int, LogState]) -> dict[int, LocalExtent]:
        """Sync the `wanted` streams; return their extents, with the digests that a fetch needs."""
        extents = {}
        for stream_id in filter(self._logs.__contains__, wanted):
            log = self._logs[stream_id]
            state = log.sync()
            ends = fetch_boundaries(wanted[stream_id], state)
            chains = {
                end: reference
                for end in ends
                if (reference := log.chain.at_segment(end)) is not None
            }
            extents[stream_id] = LocalExtent(state, log.last_digest, chains)
        return extents

    def __enter__(self) -> StreamFiles:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the logs, and free their memory."""
        while self._logs:
            _, log = self._logs.popitem()
            log.close()


def _has_left(log: Log, name: SegmentName) -> bool:
    """Return whether a trim or a compaction has taken the segment out of the log."""
    if name.base_offset < log.first_offset:
        return True
    is_covered = name.base_offset < log.log_end_offset
    return is_covered and name.generation < log.generation_at(name.base_offset)
