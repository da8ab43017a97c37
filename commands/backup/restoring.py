"""Restoring a backup as the data folder of a new cluster's first node.

Everything is built and checked in DIR/restoring, which nodes ignore, then moved into place with the
format file last. A node started before that refuses the folder, and rerunning the command starts
over.
"""

from __future__ import annotations

import errno
import posixpath
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from tempfile import TemporaryDirectory, gettempdir

from cute_logger.common.units import approx_size
from cute_logger.replication.config import Address, ReplicaConfig
from cute_logger.replication.engine.recovery.forced_recovery import NoSpace, Recovery, rebootstrap
from cute_logger.replication.engine.recovery.startup import Recovered, open_folder
from cute_logger.replication.engine.recovery.token_guard import require_tokens
from cute_logger.replication.state.release import release
from cute_logger.storage.errors import WrongFormat
from cute_logger.storage.filesystem import OS_FILES, FileSystem
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import (
    FORMAT_NAME,
    LOCK_NAME,
    RESTORING_NAME,
    DataFolder,
)
from cute_logger.storage.segments.names import SegmentName, store_path
from cute_logger.storage.segments.store import Store
from cute_logger.storage.wal.wal import Wal

from .catalog import Backup, BadBackup, checkpoint_errors, read_sections
from .contents import read_segments
from .expiry import removal_warnings
from .location import BackupLocation
from .progress import Progress
from .restore_plan import BackupOnly, RestorePlan
from .revocations import Revocations
from .states import decode_state

_PARTS = ("checkpoint", "wal", "streams", "node", FORMAT_NAME)
"""Parts of a data folder, in the order in which they are moved into place."""


def restore(
    plan: RestorePlan, path: str, node: str, cluster: Mapping[str, Address], progress: Progress
) -> Recovery:
    """Carry out `plan`, which then has all its warnings. Blocks; raises as `build` does."""
    progress.restart("restoring", plan.backup.bytes)
    return build(plan.location, plan.backup, path.rstrip("/"), node, cluster, progress, plan)


def build(
    location: BackupLocation,
    backup: Backup,
    path: str,
    node: str,
    cluster: Mapping[str, Address],
    progress: Progress,
    plan: RestorePlan | None = None,
    *,
    files: FileSystem = OS_FILES,
) -> Recovery:
    """Make the folder `path` the data of `node`, which begins a new cluster with the others.

    `plan` adds what came after the backup.

    Blocks. Raises WrongFormat if something is there, BadBackup, StorageError, OSError.
    """
    plan = plan or BackupOnly(location, backup)
    building = f"{path}/{RESTORING_NAME}"
    files.make_folder(path)
    files.sync_folder(posixpath.dirname(posixpath.normpath(path)) or ".")
    with closing(files.lock(f"{path}/{LOCK_NAME}")):
        _clear_folder(files, path)
        _check_space(files, path, backup.bytes, "choose a folder on a larger disk")
        with closing(
            _restore_base(plan, building, node, cluster[node], progress, files)
        ) as recovered:
            plan.apply(recovered)
            _keep_access_closed(plan, recovered, progress)
            plan.warnings += removal_warnings(recovered.machine)
            state_ms, shared = plan.state_time_ms(recovered.machine), plan.shared_index()
            kept_in = f"{location.url}/{plan.backup.label}"
            done = rebootstrap(
                recovered, cluster, kept_in, state_ms=state_ms, shared=shared, files=files
            )
        for name in _PARTS:
            files.rename(f"{building}/{name}", f"{path}/{name}")
            files.sync_folder(path)
        files.remove_folder(building)
    return done


def _keep_access_closed(plan: RestorePlan, recovered: Recovered, progress: Progress) -> None:
    """Apply the revocations and the need for tokens from after the plan's end, and note them."""
    machine = recovered.machine
    revocations = Revocations(machine, progress)
    revocations.apply(plan.location, plan.backup, plan.tokens_index(machine))
    plan.revoked_tokens = sorted(revocations.names)
    plan.warnings += revocations.warnings()
    plan.requires_tokens = revocations.requires_tokens
    if plan.requires_tokens:
        require_tokens(recovered)


@contextmanager
def restore_to_temporary(
    plan: RestorePlan, size_bytes: int, progress: Progress
) -> Iterator[Recovered]:
    """Open the plan's backup in a temporary folder, which will grow to `size_bytes`.

    Raises as `build` does.
    """
    with TemporaryDirectory(prefix="cute-restore-") as path:
        progress.restart("unpacking", plan.backup.bytes)
        advice = "set TMPDIR to a folder on a larger disk, or use --no-archive, which needs none"
        _check_space(OS_FILES, gettempdir(), max(size_bytes, plan.backup.bytes), advice)
        unused = ("127.0.0.1", 0)
        try:
            opened = _restore_base(plan, f"{path}/data", "n1", unused, progress, OS_FILES)
            with closing(opened) as recovered:
                yield recovered
            release(recovered.machine)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise NoSpace(f"not enough disk space in {gettempdir()}: {advice}") from None


def _check_space(files: FileSystem, path: str, needed: int, advice: str) -> None:
    """Raise NoSpace unless `needed` bytes fit into the folder `path`."""
    if (free := files.free_bytes(path)) < needed:
        raise NoSpace(
            f"not enough disk space in {path}: the restore needs"
            f" {approx_size(needed)}, and {approx_size(free)} is free; {advice}"
        )


def _restore_base(
    plan: RestorePlan, path: str, node: str, address: Address, progress: Progress, files: FileSystem
) -> Recovered:
    """Unpack the plan's backup, or the one that replaces it if it is damaged."""
    while True:
        try:
            return _restore_files(plan.location, plan.backup, path, node, address, progress, files)
        except BadBackup as damage:
            plan.replace_backup(damage)
        files.remove_folder(path)
        progress.restart("unpacking", plan.backup.bytes)


def _restore_files(
    location: BackupLocation,
    backup: Backup,
    path: str,
    node: str,
    address: Address,
    progress: Progress,
    files: FileSystem,
) -> Recovered:
    """Write the backup as a data folder, and open that."""
    with DataFolder.open(path, node, files) as folder:
        checkpoint.save(files, path, read_sections(location, backup))
        read_copy = partial(checkpoint.read_lazily, files, checkpoint.path_in(path))
        with checkpoint_errors(location, backup):
            state = decode_state(read_copy, backup.checkpoint)
        with closing(state):
            for stream, segment, data in read_segments(location, backup, state, progress, {}):
                _append(files, folder.stream_folder(stream), segment, data)
                del data  # before more pieces are read
        Wal.open(folder.wal_folder, files=files).close()
    return open_folder(ReplicaConfig(id=node, data=path, raft_address=address, peers={}), files)


def _clear_folder(files: FileSystem, path: str) -> None:
    """Remove the leftovers of an earlier attempt; refuse a folder that contains anything else."""
    names = set(files.listdir(path)) - {LOCK_NAME, "lost+found"}
    is_ours = RESTORING_NAME in names and FORMAT_NAME not in names
    strange = names - {RESTORING_NAME, *_PARTS} if is_ours else names
    if strange:
        reason = f'it contains "{min(strange)}": a restore requires an empty folder'
        raise WrongFormat(path, reason)
    for name in sorted(names - {RESTORING_NAME}):
        if name in ("checkpoint", "node"):
            files.remove(f"{path}/{name}")
        else:
            files.remove_folder(f"{path}/{name}")
    if RESTORING_NAME in names:  # last: it marks the others as leftovers of ours
        files.sync_folder(path)
        files.remove_folder(f"{path}/{RESTORING_NAME}")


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
