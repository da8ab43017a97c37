"""Doing without a damaged backup, and with a history that the cluster has discarded.

An earlier backup replaces a damaged one only if the archive leads from one to the other, so that
the result is the same. Otherwise the restore fails, and names the newest state that is left.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from cute_logger.replication.state.machine import StateMachine

from .archive import Archive
from .catalog import Backup, BackupFile, BadBackup, load_manifest, load_state, time_text
from .location import BackupLocation

DISCARDED_HISTORY = (
    "this is from before the cluster's disks were rolled back: it may have changes that the"
    " cluster discarded, and lacks all that were made since"
)


def substitute_backup(
    archive: Archive, damaged: BackupFile, damage: BadBackup, warnings: list[str]
) -> tuple[BackupFile, Backup]:
    """Return the earlier backup that replaces `damaged`, and add a warning. Raises BadBackup."""
    found = _earlier_intact_backup(archive, damaged, damage)
    if found is None:
        raise damage
    reached = archive.restorable_range(found[0])
    if reached.last_index < damaged.raft_index:
        time = time_text(min(reached.last_timestamp, damaged.timestamp - 1))
        raise BadBackup(f"{damage}. --until {time} restores the last state before that backup")
    warnings.append(f"{damage}. An earlier backup and the archive replace it, without any loss")
    return found


@contextmanager
def suggest_alternative(archive: Archive, damaged: BackupFile) -> Iterator[None]:
    """Add the options that avoid `damaged` to a BadBackup, in a restore from backups alone."""
    try:
        yield
    except BadBackup as damage:
        found = _earlier_intact_backup(archive, damaged, damage)
        if found is None:
            raise
        advice = f"--no-archive --until {time_text(found[0].timestamp)} restores an earlier backup"
        if archive.restorable_range(found[0]).last_index >= damaged.raft_index:
            advice += "; without --no-archive, nothing is lost"
        raise BadBackup(f"{damage}. {advice}") from None


def locate_backup(location: BackupLocation, backup: Backup) -> tuple[Archive, BackupFile] | None:
    """Return the history that has `backup`, and its file; None if it was removed."""
    for archive in Archive(location, backup.cluster_id).histories():
        for file in archive.backups:
            if file.name.startswith(backup.label):
                return archive, file
    return None


def _earlier_intact_backup(
    archive: Archive, damaged: BackupFile, damage: BadBackup
) -> tuple[BackupFile, Backup] | None:
    """Return the newest earlier backup that does not list the file which `damage` names."""
    reason = str(damage)
    for file in reversed(archive.backups[: archive.backups.index(damaged)]):
        with suppress(BadBackup):
            backup = load_manifest(archive.location, file.name)
            if not any(name in reason for name in (backup.checkpoint, *backup.pieces)):
                return file, backup
    return None


def readable_states(
    archive: Archive, warnings: list[str], last_index: int | None = None
) -> Iterator[tuple[BackupFile, StateMachine]]:
    """Yield the backups up to `last_index` with their states, newest first.

    Each state is usable until the next is requested. A damaged backup is left out if it has a
    `substitute_backup`. Raises BadBackup.
    """
    files = [
        each for each in archive.backups if last_index is None or each.raft_index <= last_index
    ]
    while files:
        file = files.pop()
        try:
            state = load_state(archive.location, load_manifest(archive.location, file.name))
        except BadBackup as damage:
            del files[files.index(substitute_backup(archive, file, damage, warnings)[0]) + 1 :]
        else:
            with closing(state):
                yield file, state.machine


def histories_newest_first(archive: Archive) -> list[Archive]:
    """Return this history, and the earlier ones."""
    return archive.histories()[::-1]
