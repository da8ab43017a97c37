"""Holds: the segments that a checkpoint lists stay on disk while a snapshot or backup copies them.

A hold only postpones the removal of files that the newest checkpoint no longer lists. No log lists
a *kept* segment, so only a copy can read it, and it can be removed at any time, even on a full
disk. Holds exist in memory only: the next start removes kept segments like all unlisted files.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Container, Generator, Iterator
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from heapq import heappop, heappush

from cute_logger.storage.filesystem import File, FileSystem
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.names import SegmentName, segment_paths, store_path

from ...runtime import clock
from ...runtime.runtime import Jobs, WorkerThread
from ...state.sections import Meta, StreamRow, decode_meta, decode_section, is_meta_or_stream

logger = logging.getLogger(__name__)

SNAPSHOT = ""
"""Id of the hold for the snapshot that this node offers; backups choose the other ids."""
IDLE_S = 60.0
"""Time without a renewal after which a hold ends."""
AGE_S_MAX = 3600.0
"""Time after which a hold ends even if it is renewed: kept segments contain removed records."""
BACKUPS_MAX = 8
"""Maximum number of holds for backups; a further one replaces the least recently renewed."""
SMALL_BYTES = 1 << 20
"""Size up to which a kept segment is given up last: it frees little, and costs a copy as much."""
STEP_SEGMENTS = 32
"""Number of segments that one job removes."""
STEP_ROWS = 500
"""Number of segments that one job examines, and the most sections that it reads."""
STEP_BYTES = 1 << 20
"""Approximate number of bytes of a checkpoint that one job reads."""
_BLOCK_BYTES = 4096


@dataclass(frozen=True, slots=True)
class PinnedCheckpoint:
    """A checkpoint that is kept open for a copy, so that a newer one can replace it by name."""

    index: int
    term: int
    size: int
    file: File


@dataclass(slots=True)
class _Hold:
    segments: dict[int, tuple[SegmentName, ...]]
    """The checkpoint's non-empty segments, by stream id."""
    began_at: float
    renewed_at: float


class Holds:
    """This node's holds, and the segments that are kept for them.

    The generators block, and run on the streams thread like all removals, one job for each step.
    Removals wait for `wait_for_beginnings`, so no file vanishes between opening a checkpoint and
    holding its segments. The rest is called on the event loop.
    """

    def __init__(self, files: FileSystem, folder: DataFolder, logs: Container[int]) -> None:
        """Create the table; `logs` has the ids of the open logs, whose folders must stay."""
        self._files = files
        self._logs = logs
        self._folder = folder
        self._holds: dict[str, _Hold] = {}
        """Holds by id. Both threads change it, so iterate over a copy."""
        self._beginning = set[object]()
        """A token for each hold that is still reading its checkpoint; for the streams thread."""
        self._kept: dict[int, dict[SegmentName, int]] = {}
        """Disk space of each kept segment by stream id, oldest first; for the streams thread."""
        self.kept_bytes = 0
        """Disk space of all kept segments."""
        self._has_ended = False
        """True if a hold has ended since the last sweep began."""
        self._ended_count = 0
        self._is_sweeping = False

    @property
    def is_in_use(self) -> bool:
        """True while there is a hold, or a kept segment."""
        return bool(self._holds or self.kept_bytes)

    def __contains__(self, hold_id: str) -> bool:
        return hold_id in self._holds

    def begin(self, hold_id: str) -> Generator[None, None, PinnedCheckpoint | None]:
        """Open the newest checkpoint and hold its segments; None if there is none.

        The caller takes all steps or closes the generator, and closes the file. Raises Damaged.
        """
        path = checkpoint.path_in(self._folder.path)
        if not self._files.exists(path):
            return None
        file = self._files.open(path)
        token = object()
        self._beginning.add(token)
        try:
            meta, segments = yield from read_segment_names(file, path)
        except BaseException:
            file.close()
            raise
        finally:
            self._beginning.remove(token)
        self.release(hold_id)
        backups = {key: each.renewed_at for key, each in self._holds.copy().items() if key}
        if hold_id != SNAPSHOT and len(backups) >= BACKUPS_MAX:
            self.release(min(backups, key=backups.__getitem__))
        self._holds[hold_id] = _Hold(segments, clock.now(), clock.now())
        return PinnedCheckpoint(meta.applied_index, meta.applied_term, file.size(), file)

    def wait_for_beginnings(self) -> Iterator[None]:
        """Yield until the holds that are reading a checkpoint now have begun, or have failed."""
        earlier = self._beginning.copy()
        while earlier & self._beginning:
            yield

    def renew(self, hold_id: str) -> bool:
        """Extend a hold by `IDLE_S`; return False if it does not exist."""
        if (hold := self._holds.get(hold_id)) is not None:
            hold.renewed_at = clock.now()
        return hold is not None

    def release(self, hold_id: str) -> None:
        """End a hold, if it exists."""
        if self._holds.pop(hold_id, None) is not None:
            self._ended_count += 1
            self._has_ended = True

    def retain_segments(
        self, stream_id: int, listed: Collection[SegmentName] = ()
    ) -> Generator[None, None, list[SegmentName]]:
        """Take over a stream's held segments, except the `listed` ones; return all that it keeps.

        `listed` are the stream's segments in the newest checkpoint, which must be saved.
        """
        folder = self._folder.stream_folder(stream_id)
        held = self._held_segments(stream_id).difference(listed, self.retained_segments(stream_id))
        ended_count = self._ended_count
        for count, name in enumerate(sorted(held), 1):
            if count % STEP_SEGMENTS == 0:
                yield
                if self._ended_count != ended_count:
                    self._has_ended = True  # its sweep may have run before these were kept
            path = store_path(folder, *name)
            if self._files.exists(path):  # else it was given up
                with closing(self._files.open(path)) as file:
                    size = file.size() + _BLOCK_BYTES
                self._kept.setdefault(stream_id, {})[name] = size
                self.kept_bytes += size
        return self.retained_segments(stream_id)

    def retained_segments(self, stream_id: int) -> list[SegmentName]:
        """Return the kept segments of a stream; on the streams thread."""
        return [*self._kept.get(stream_id, ())]

    def _held_segments(self, stream_id: int) -> set[SegmentName]:
        holds = self._holds.copy().values()
        return {name for hold in holds for name in hold.segments.get(stream_id, ())}

    def poll(self, now: float, room_bytes: float, jobs: Jobs) -> None:
        """End overdue holds, and remove the kept segments that are not held or do not fit.

        `room_bytes` is the disk space that kept segments may take.
        """
        for hold_id, hold in self._holds.copy().items():
            if now - hold.renewed_at > IDLE_S or now - hold.began_at > AGE_S_MAX:
                extra = {"age_s": int(now - hold.began_at), "idle_s": int(now - hold.renewed_at)}
                logger.info("stopped keeping segments for an unfinished copy", extra=extra)
                self.release(hold_id)
        bytes_max = max(0.0, room_bytes)
        if not self._is_sweeping and (self._has_ended or self.kept_bytes > bytes_max):
            self._is_sweeping, self._has_ended = True, False
            jobs.run_steps(WorkerThread.STREAMS, self._sweep(bytes_max), self._on_swept)

    def _on_swept(self, done: Future[None]) -> None:
        done.result()
        self._is_sweeping = False

    def _sweep(self, bytes_max: float) -> Generator[None]:
        """Remove kept segments on the streams thread, yielding between steps.

        Of those that are still held, a stream's oldest go first: a copy reads them first.
        """
        order: list[tuple[bool, bool, int, int, SegmentName]] = []
        for stream_id in list(self._kept):
            held = self._held_segments(stream_id)
            for place, (name, size) in enumerate(self._kept[stream_id].copy().items()):
                heappush(order, (name in held, size <= SMALL_BYTES, place, stream_id, name))
                if len(order) % STEP_ROWS == 0:
                    yield
        given_up = 0
        for count in range(1, len(order) + 1):
            is_held, _, _, stream_id, name = heappop(order)
            if is_held and self.kept_bytes <= bytes_max:
                break
            given_up += is_held
            self._remove(stream_id, name)
            if count % STEP_SEGMENTS == 0:
                yield
        if given_up:
            logger.warning(
                "low disk space: removed segments that a copy may still need",
                extra={"segments": given_up},
            )

    def _remove(self, stream_id: int, name: SegmentName) -> None:
        files, folder = self._files, self._folder.stream_folder(stream_id)
        for path in filter(files.exists, segment_paths(folder, name)):
            files.remove(path)
        self.kept_bytes -= self._kept[stream_id].pop(name)
        if not self._kept[stream_id]:
            del self._kept[stream_id]
            # Other files may be pieces of a snapshot that this node is fetching.
            if stream_id not in self._logs and files.exists(folder) and not files.listdir(folder):
                files.remove_folder(folder)


def read_segment_names(
    file: File, path: str
) -> Generator[None, None, tuple[Meta, dict[int, tuple[SegmentName, ...]]]]:
    """Read a checkpoint in steps; return its metadata, and its non-empty segments by stream id."""
    sections = checkpoint.sections_of(file, path)
    meta = decode_meta(sections)  # takes the first section
    segments = {}
    step_bytes = 0
    for section in sections:
        if is_meta_or_stream(section) and isinstance(row := decode_section(section), StreamRow):
            state = LogState.from_list(row.log)
            pairs = zip(state.names(), state.segments, strict=True)
            segments[row.id] = tuple(name for name, (_, size) in pairs if size)
        step_bytes += max(len(section), STEP_BYTES // STEP_ROWS)
        if step_bytes >= STEP_BYTES:
            step_bytes = 0
            yield
    return meta, segments
