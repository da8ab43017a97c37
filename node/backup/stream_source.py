"""Where `cute backup restore-stream` reads a stream: in a backup, or in the replayed archive."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from msgspec.structs import replace

from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.segments.store import parse_all

from .archive import Archive
from .catalog import Backup, BadBackup, State, state_of, with_links_resolved
from .contents import contents
from .deletion_search import LastMoment
from .location import BackupLocation
from .progress import Progress
from .replaying import ArchiveReplay
from .restoring import replayed

_READ_BYTES = 1 << 20


class Source(NamedTuple):
    """A cluster's state at one Raft index."""

    backup: Backup
    """Its time and index identify the state."""
    machine: StateMachine
    batches: Callable[[Stream], Iterator[Batch]]
    """Yields a stream's batches in order. Blocks; raises StorageError."""


def backup_source(
    location: BackupLocation, backup: Backup, state: State, progress: Progress
) -> Source:
    def batches(stream: Stream) -> Iterator[Batch]:
        for _, _, data in contents(
            location, backup, {stream.id: state.logs[stream.id]}, progress, {}
        ):
            kept = (b for b in parse_all(data)[0] if b.next_offset > stream.log_start_offset)
            yield from with_links_resolved(location, backup, kept)

    return Source(backup, state.machine, batches)


@contextmanager
def archive_source(archive: Archive, moment: LastMoment, progress: Progress) -> Iterator[Source]:
    """Provide the state at `moment`, in a temporary folder unless it is a backup's."""
    location, replay = (
        archive.location,
        ArchiveReplay(archive, moment.base, progress, last_index=moment.raft_index),
    )
    if moment.raft_index == moment.base.raft_index:
        yield backup_source(location, replay.backup, state_of(location, replay.backup), progress)
        return
    with replayed(location, replay, progress) as recovered:

        def batches(stream: Stream) -> Iterator[Batch]:
            progress.restart("restoring", sum(row.size_bytes for row in stream.segments))
            offset = stream.log_start_offset
            while offset < stream.next_offset:
                found = recovered.stream_files.read(stream.id, offset, _READ_BYTES)
                if not found:
                    raise BadBackup(f"the replayed {stream.name} ends early, at offset {offset}")
                yield from found
                progress.advance(sum(len(batch.body) for batch in found))
                offset = found[-1].next_offset

        backup = replace(replay.backup, index=moment.raft_index, timestamp=moment.timestamp)
        yield Source(backup, recovered.machine, batches)
