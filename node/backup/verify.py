"""Proving that the backups and the archive at a location can be restored."""

from __future__ import annotations

from itertools import zip_longest

from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import Snapshot, decode_section

from .archive import Archive
from .catalog import BackupFile, BadBackup, State, load, state_of
from .progress import Progress
from .replaying import replay_in_memory


def check_archive(archive: Archive, progress: Progress) -> tuple[int, list[tuple[str, str]]]:
    """Replay from each backup to the next one, and compare with it.

    Return the number of entries replayed, and each damage with the backup that it follows.
    """
    count, damages = 0, []
    progress.restart("replaying", sum(each.size for each in archive.pieces))
    for base, later in zip_longest(archive.backups, archive.backups[1:]):
        try:
            count += _check_replay(archive, base, later, progress)
        except BadBackup as error:
            damages.append((base.name, str(error)))
    for first, last in archive.holes():
        base = max(each for each in archive.backups if each.raft_index < first)
        damages.append((base.name, archive.describe_hole(first, last)))
    return count, damages


def _check_replay(
    archive: Archive, base: BackupFile, later: BackupFile | None, progress: Progress
) -> int:
    location, end = archive.location, archive.range_from(base).last_index
    if end == base.raft_index:
        return 0
    machine = state_of(location, load(location, base.name)).machine
    if later is None or later.raft_index > end:
        return sum(1 for _ in replay_in_memory(archive, machine, end, progress))
    expected = state_of(location, load(location, later.name))
    pending = expected.machine.backlog.compactions
    count = sum(1 for _ in replay_in_memory(archive, machine, later.raft_index, progress, pending))
    machine.backlog.compactions = pending
    machine.drop_unused_staging()
    if (difference := _difference(machine, expected)) is not None:
        raise BadBackup(f"replaying the archive does not reproduce {later.name}: {difference}")
    return count


def _difference(machine: StateMachine, expected: State) -> str | None:
    """Return what differs. A stream's chain digest covers every batch that it ever had."""
    ours, theirs = (
        {
            (each.id, each.name): (each.chain, each.log_start_offset, each.segments.rows())
            for each in side.with_staging_streams()
        }
        for side in (machine, expected.machine)
    )
    for key in sorted(ours.keys() | theirs.keys()):
        if ours.get(key) != theirs.get(key):
            return f"stream {key[1]} differs"
    sections = (Snapshot(side).sections(expected.logs) for side in (machine, expected.machine))
    for got, wanted in zip_longest(*sections):
        if got != wanted:
            return f"the checkpoint section {type(decode_section(wanted or got)).__name__} differs"
    return None
