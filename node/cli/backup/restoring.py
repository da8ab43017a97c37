"""Restoring a backup as the data folder of a new cluster's first node, and verifying backups.

Everything is built and checked in DIR/restoring, which nodes ignore, then moved into place with the
format file last. A node started before that refuses the folder, and rerunning the command starts
over.
"""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from tempfile import TemporaryDirectory

from cute_logger.replication.config import Address, ReplicaConfig
from cute_logger.replication.engine.forced_recovery import Recovery, rebootstrap
from cute_logger.replication.engine.job_delays import wall_time_of
from cute_logger.replication.engine.recovery import Recovered, open_folder
from cute_logger.storage.errors import WrongFormat
from cute_logger.storage.filesystem import OS_FILES, FileSystem
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import FORMAT_NAME, LOCK_NAME, DataFolder
from cute_logger.storage.log.state import LogState
from cute_logger.storage.segments.names import SegmentName, store_path
from cute_logger.storage.segments.store import Store
from cute_logger.storage.wal.wal import Wal

from ..output import ByteBar
from .catalog import Backup, BadBackup, Piece, read_checked, state_of
from .chain import Chain, Link
from .location import BackupLocation, read_ahead
from .point_in_time import PointInTimeRestore
from .replaying import Replay

BUILDING = "restoring"
_PARTS = ("checkpoint", "wal", "streams", "node", FORMAT_NAME)
"""Parts of a data folder, in the order in which they are moved into place."""


def build(
    location: BackupLocation,
    backup: Backup,
    path: str,
    node: str,
    cluster: Mapping[str, Address],
    bar: ByteBar,
    roll_forward: PointInTimeRestore | Replay | None = None,
    *,
    files: FileSystem = OS_FILES,
) -> Recovery:
    """Make the folder `path` the data of `node`, which begins a new cluster with the others.

    `roll_forward` adds what came after the backup.

    Blocks. Raises WrongFormat if something is there, BadBackup, StorageError, OSError.
    """
    building = f"{path}/{BUILDING}"
    files.make_folder(path)
    files.sync_folder(posixpath.dirname(posixpath.normpath(path)) or ".")
    with closing(files.lock(f"{path}/{LOCK_NAME}")):
        _clear(files, path)
        with closing(
            _unpack(location, backup, building, node, cluster[node], bar, files)
        ) as recovered:
            state_ms = wall_time_of(recovered.machine, backup.timestamp)
            if roll_forward is not None:
                roll_forward.append_to(recovered)
            if isinstance(roll_forward, Replay):  # otherwise the jobs are still the backup's
                state_ms = wall_time_of(recovered.machine, roll_forward.timestamp)
            is_partial = isinstance(roll_forward, PointInTimeRestore) and roll_forward.is_partial
            shared = backup.index if is_partial else None
            kept_in = f"{location.url}/{backup.label}"
            done = rebootstrap(
                recovered, cluster, kept_in, state_ms=state_ms, shared=shared, files=files
            )
        for name in _PARTS:
            files.rename(f"{building}/{name}", f"{path}/{name}")
            files.sync_folder(path)
        files.remove_folder(building)
    return done


@contextmanager
def replayed(location: BackupLocation, replay: Replay, bar: ByteBar) -> Iterator[Recovered]:
    """Restore into a temporary folder, which is open during the block. Raises as `build` does."""
    with TemporaryDirectory(prefix="cute-restore-") as path:
        bar.restart("unpacking", replay.backup.bytes)
        unused = ("127.0.0.1", 0)
        opened = _unpack(location, replay.backup, f"{path}/data", "n1", unused, bar, OS_FILES)
        with closing(opened) as recovered:
            replay.append_to(recovered)
            yield recovered


def _unpack(
    location: BackupLocation,
    backup: Backup,
    path: str,
    node: str,
    address: Address,
    bar: ByteBar,
    files: FileSystem,
) -> Recovered:
    """Write the backup as a data folder, and open that."""
    with DataFolder.open(path, node, files) as folder:
        state = state_of(location, backup)
        for stream, segment, data in contents(location, backup, state.logs, bar, {}):
            _append(files, folder.stream_folder(stream), segment, data)
        Wal.open(folder.wal_folder, files=files).close()
        checkpoint.save(files, path, state.sections)
    return open_folder(ReplicaConfig(id=node, data=path, raft_address=address, peers={}), files)


def _clear(files: FileSystem, path: str) -> None:
    """Remove the leftovers of an earlier attempt; refuse a folder that contains anything else."""
    names = set(files.listdir(path)) - {LOCK_NAME, "lost+found"}
    is_ours = BUILDING in names and FORMAT_NAME not in names
    strange = names - {BUILDING, *_PARTS} if is_ours else names
    if strange:
        reason = f'it contains "{min(strange)}": a restore requires an empty folder'
        raise WrongFormat(path, reason)
    for name in sorted(names - {BUILDING}):
        if name in ("checkpoint", "node"):
            files.remove(f"{path}/{name}")
        else:
            files.remove_folder(f"{path}/{name}")
    if BUILDING in names:  # last: it marks the others as leftovers of ours
        files.sync_folder(path)
        files.remove_folder(f"{path}/{BUILDING}")


def _append(files: FileSystem, folder: str, segment: SegmentName, data: bytes) -> None:
    """Write the next bytes of a segment, durably."""
    path = store_path(folder, *segment)
    files.make_folder(folder)
    is_there = files.exists(path)
    opened = Store.open(files, path, is_durable=True) if is_there else Store.create(files, path)
    with closing(opened) as store:
        store.append([data])
        store.sync()
    files.sync_folder(folder)


def check(
    location: BackupLocation, backup: Backup, bar: ByteBar, known: dict[str, tuple[Link, Link]]
) -> None:
    """Read a whole backup as a restore would, except for the pieces in `known`.

    Raises BadBackup.
    """
    for _ in contents(location, backup, state_of(location, backup).logs, bar, known):
        pass


def contents(
    location: BackupLocation,
    backup: Backup,
    logs: Mapping[int, LogState],
    bar: ByteBar,
    known: dict[str, tuple[Link, Link]],
) -> Iterator[tuple[int, SegmentName, bytes]]:
    """Yield the checked bytes of all segments in order. Raises BadBackup.

    Pieces in `known` are skipped; it has the links before and after each piece that was checked.
    """
    pieces = defaultdict[tuple[int, SegmentName], list[tuple[Piece, str]]](list)
    for name in backup.pieces:
        piece = Piece.parse(name)
        if piece is None:
            raise BadBackup(f"{location.url}/{name} is not a valid backup file name")
        pieces[piece.stream, piece.segment].append((piece, name))
    segments = [
        (stream, name, _whole(sorted(pieces[stream, name]), size, f"stream {stream}, {name}"))
        for stream, log in logs.items()
        for name, (_, size) in zip(log.names(), log.segments, strict=True)
    ]
    wanted = [name for _, _, names in segments for name in names if name not in known]
    bar.begin(sum(piece.end - piece.start for piece in map(Piece.parse, wanted) if piece))
    data_of = read_ahead(partial(read_checked, location), wanted)
    chains = {
        stream: Chain.from_offset(log.segments[0][0])
        for stream, log in logs.items()
        if log.segments
    }
    for stream, segment, names in segments:
        chain = chains[stream]
        for name in names:
            if name in known:
                chain.skip(*known[name], name)
                continue
            before, data = chain.link, next(data_of)
            if chain.take(data, name) != len(data):
                raise BadBackup(f"{location.url}/{name} ends in the middle of a batch")
            known[name] = (before, chain.link)
            bar.advance(len(data))
            yield stream, segment, data
        seams = {each.base_offset: each for each in logs[stream].compacted}
        last = names[-1] if names else f"stream {stream}, {segment}"  # an empty one has no piece
        chain.end_segment(seams.get(segment.base_offset), last)
    for stream, chain in chains.items():
        if chain.link.next_offset != logs[stream].log_end_offset:
            raise BadBackup(f"stream {stream} does not end where the backup's state says")


def _whole(pieces: Sequence[tuple[Piece, str]], size: int, what: str) -> list[str]:
    """Return the names of the pieces if they are a segment of `size` bytes. Raises BadBackup."""
    end = 0
    for piece, _ in pieces:
        if piece.start != end:
            break
        end = piece.end
    else:
        if end == size:
            return [name for _, name in pieces]
    raise BadBackup(f"{what}: missing data from byte {end} of {size}")
