"""The record of the segments that a node has given up to make room for a snapshot.

The cluster has removed their records, but this node has yet to apply that, so its checkpoint still
lists them. Their files keep their lengths, but are *hollow*: they take no space, and read as zeros.
The file `given-up` distinguishes them from damaged ones. Without it they are damage, which is never
served either.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import closing

import msgspec

from cute_logger.storage.errors import Damaged
from cute_logger.storage.filesystem import FileSystem, replace_atomically
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.folder.node_mark import first_disk_id
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.log.log import LogState
from cute_logger.storage.numbers import NUMBER_MAX, Number
from cute_logger.storage.segments.names import store_path

from ...state.machine import StateMachine
from ...state.stream import Stream
from .local_extent import segment_sizes

logger = logging.getLogger(__name__)

FILE_NAME = "given-up"
ALL_OFFSETS = NUMBER_MAX
"""The end offset of what is given up of a deleted stream."""


class GivenUp(msgspec.Struct, frozen=True, array_like=True):
    """The offsets that a node may lack. The default is a node that lacks none."""

    cluster_id: str | None = None
    disk_id: str = ""
    """The folder's `first_disk_id`: the segments stay hollow after a rollback."""
    index: Number = 0
    """A committed Raft index by which the cluster has removed all of these offsets."""
    ends: dict[Number, Number] = {}
    """The offset below which a stream's segments may be hollow, by stream id."""

    def end_of(self, stream_id: int) -> int:
        return self.ends.get(stream_id, 0)

    def covers(self, stream_id: int, offset: int) -> bool:
        return offset < self.end_of(stream_id)

    def start_of(self, stream: Stream) -> int:
        """Return the stream's first offset that is neither trimmed nor given up."""
        return max(stream.log_start_offset, min(self.end_of(stream.id), stream.next_offset))

    def with_earlier(self, earlier: GivenUp) -> GivenUp:
        """Return a record that also covers `earlier`, which may be of a newer snapshot."""
        ends = {key: max(end, earlier.end_of(key)) for key, end in self.ends.items()}
        index = max(self.index, earlier.index)
        return GivenUp(self.cluster_id, self.disk_id, index, earlier.ends | ends)


def save_given_up(files: FileSystem, folder: DataFolder, given_up: GivenUp) -> None:
    """Replace the folder's record, durably. Raises OSError."""
    with replace_atomically(files, f"{folder.path}/{FILE_NAME}") as file:
        file.write_at(0, [*checkpoint.encode([msgspec.msgpack.encode(given_up)])])


def recover_given_up(
    files: FileSystem, folder: DataFolder, machine: StateMachine, logs: Mapping[int, LogState]
) -> GivenUp:
    """Return the record for a checkpoint's state and `logs`, before those are opened.

    A record that the checkpoint no longer needs is removed.
    """
    path = f"{folder.path}/{FILE_NAME}"
    if not files.exists(path):
        return GivenUp()
    given_up = _read(files, path, machine.cluster_id, folder.first_disk_id)
    segments = dict(_covered_segments(folder, given_up, logs))
    if not segments and machine.applied_index >= given_up.index:
        files.remove(path)
        return GivenUp()
    for segment in filter(files.exists, segments):
        with closing(files.open(segment)) as file:
            if file.size() < segments[segment]:  # the process ended between two truncations
                file.truncate(segments[segment])
    return given_up


def given_up_in(folder: StoppedFolder, cluster_id: str | None) -> GivenUp:
    """Return the record of a stopped node, whose checkpoint is of the cluster `cluster_id`."""
    path = f"{folder.path}/{FILE_NAME}"
    if folder.mark is None or not folder.files.exists(path):
        return GivenUp()
    return _read(folder.files, path, cluster_id, first_disk_id(folder.mark.disk_id))


def _read(files: FileSystem, path: str, cluster_id: str | None, disk_id: str) -> GivenUp:
    """Read a record; it is void after a forced recovery, or if the data was set aside since."""
    try:
        given_up = msgspec.msgpack.decode(b"".join(checkpoint.read(files, path)), type=GivenUp)
    except (Damaged, msgspec.DecodeError) as error:
        facts = {"path": path, "reason": str(error)}
        logger.warning(
            "cannot read which segments were given up: they count as damaged", extra=facts
        )
        return GivenUp()
    is_own = given_up.cluster_id == cluster_id and given_up.disk_id == disk_id
    return given_up if is_own else GivenUp()


def _covered_segments(
    folder: DataFolder, given_up: GivenUp, logs: Mapping[int, LogState]
) -> Iterator[tuple[str, int]]:
    """Yield the path and the size of each segment in `logs` that may be hollow."""
    for stream_id in filter(logs.__contains__, given_up.ends):
        for name, size in segment_sizes(logs[stream_id]).items():
            if given_up.covers(stream_id, name.base_offset):
                yield store_path(folder.stream_folder(stream_id), *name), size
