"""Frees the space of local segments whose records a snapshot shows to be removed.

Only trims and deletions count. A segment that compaction has replaced, or a staging stream, holds
live records: the node needs them if it continues from the log after all.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterable, Mapping
from contextlib import closing

from cute_logger.storage.filesystem import FileSystem, file_size
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.names import SegmentName, segment_names, segment_paths

from ...state.machine import StateMachine
from ..disk.given_up import ALL_OFFSETS, GivenUp, save_given_up
from ..disk.stream_files import StreamFiles
from .staging import DiskSteps, StepSize

logger = logging.getLogger(__name__)


def first_stored_offset(state: LogState) -> int:
    """Return the offset below which a log has neither records nor segments."""
    return state.segments[0][0] if state.segments else state.log_start_offset


class RemovedSegments:
    """Gives up segments: records that durably (`disk/given_up.py`), and then hollows them."""

    def __init__(
        self,
        files: FileSystem,
        folder: DataFolder,
        stream_files: StreamFiles,
        machine: StateMachine,
    ) -> None:
        self._files = files
        self._folder = folder
        self._stream_files = stream_files
        self._machine = machine
        self._hollow_sizes: dict[tuple[int, SegmentName], int] = {}
        """The size at which this process has hollowed each segment, by stream id and name."""

    def give_up_steps(self, index: int, starts: Mapping[int, int]) -> DiskSteps[None]:
        """Return the steps for the snapshot at Raft index `index`; call it on the event loop.

        `starts` has the `first_stored_offset` of every stream in that snapshot, by id.
        """
        machine = self._machine
        stream_ids: list[int] = []
        # A stream that the snapshot lacks was deleted only if it is older than the snapshot.
        if machine.applied_index < index:
            stream_ids += (stream.id for stream in machine.streams.values())
            stream_ids += sorted(machine.backlog.deleted_by_command)  # a fetch delays their removal
        ends = {stream_id: starts.get(stream_id, ALL_OFFSETS) for stream_id in stream_ids}
        return self._give_up(machine.cluster_id, index, ends)

    def _give_up(
        self, cluster_id: str | None, index: int, removed_ends: Mapping[int, int]
    ) -> DiskSteps[None]:
        yield from self._remove_unlisted_streams()
        ends: dict[int, int] = {}
        step = StepSize()
        for stream_id, removed_end in removed_ends.items():
            end = self._boundary_before(stream_id, removed_end)
            if self._occupied_segments(stream_id, end):
                ends[stream_id] = end
            step.add(0)
            yield from step.end_if_full()
        if not ends or not self._record(
            GivenUp(cluster_id, self._folder.first_disk_id, index, ends)
        ):
            return
        yield  # the node stops serving here
        freed_bytes = 0
        for stream_id, end in ends.items():
            for name in self._occupied_segments(stream_id, end):
                freed_bytes += self._hollow(stream_id, name)
                yield
        facts = {"index": index, "streams": len(ends), "bytes": freed_bytes}
        logger.info("gave up segments that the cluster has removed", extra=facts)

    def _remove_unlisted_streams(self) -> DiskSteps[None]:
        """Remove the segments of streams without a log, which a start during a fetch has left."""
        logs = self._stream_files
        step = StepSize()
        names = filter(str.isdecimal, self._files.listdir(self._folder.streams_folder))
        for stream_id in map(int, names):
            if logs.log(stream_id) is None and not logs.held.retained_segments(stream_id):
                for name in self._stored_segments(stream_id):
                    if logs.log(stream_id) is None:  # apply can create it between two steps
                        self._remove(self._paths(stream_id, name))
                        yield
            step.add(0)
            yield from step.end_if_full()

    def _boundary_before(self, stream_id: int, offset: int) -> int:
        """Return `offset`, or the base offset of the local segment that holds it."""
        log = self._stream_files.log(stream_id)
        if log is None:
            return 0
        if not log.first_offset < offset < log.log_end_offset:
            return offset
        return log.segment_range(offset).start

    def _stored_segments(self, stream_id: int) -> list[SegmentName]:
        folder = self._folder.stream_folder(stream_id)
        return segment_names(self._files.listdir(folder)) if self._files.exists(folder) else []

    def _occupied_segments(self, stream_id: int, end: int) -> list[SegmentName]:
        """Return the segments below offset `end` that may still take space."""
        names = self._stored_segments(stream_id) if end else []
        return [
            name
            for name in names
            if name.base_offset < end and not self._is_hollow(stream_id, name)
        ]

    def _is_hollow(self, stream_id: int, name: SegmentName) -> bool:
        store, *_ = self._paths(stream_id, name)
        return file_size(self._files, store) == self._hollow_sizes.get((stream_id, name), 0)

    def _record(self, addition: GivenUp) -> bool:
        """Add to the durable record; return False if the disk has no room even for that."""
        given_up = addition.with_earlier(self._stream_files.given_up)
        try:
            save_given_up(self._files, self._folder, given_up)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return False
        self._stream_files.given_up = given_up
        return True

    def _hollow(self, stream_id: int, name: SegmentName) -> int:
        """Free a segment's space, even if it is open; return its size."""
        store, *indexes = self._paths(stream_id, name)
        if not self._files.exists(store):
            return 0
        with closing(self._files.open(store)) as file:
            size = file.size()
            file.truncate(0)
            file.truncate(size)
            file.sync()  # some file systems reuse the blocks only after that
        self._remove(indexes)
        self._hollow_sizes[stream_id, name] = size
        return size

    def _paths(self, stream_id: int, name: SegmentName) -> list[str]:
        return segment_paths(self._folder.stream_folder(stream_id), name)

    def _remove(self, paths: Iterable[str]) -> None:
        for path in filter(self._files.exists, paths):
            self._files.remove(path)
