"""Proving that the backups and the archive at a location can be restored."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from itertools import zip_longest
from typing import NamedTuple, TypeAlias

from cute_logger.client.api.backups import BackupCalls
from cute_logger.replication.engine.recovery.offline_replay import match_background_work

from .archive import Archive, archives_in
from .catalog import (
    BackupFile,
    BadBackup,
    NewerBackup,
    backups_in,
    load_known_state,
    load_manifest,
    load_state,
    owner_of,
)
from .chain import ChainLink
from .contents import check, check_digests
from .fingerprint import Fingerprint
from .history import compare, last_recorded
from .location import BackupLocation
from .progress import Progress
from .replaying import replay_in_memory


class Damage(NamedTuple):
    backup: str
    """The manifest of the backup that cannot be restored, or that the damaged entries follow."""
    reason: str


class NotChecked(NamedTuple):
    """Files that have the right checksums, but need a newer version to be checked further."""

    backup: str
    """The manifest of the newer backup, or of the one that the newer entries follow."""
    reason: str


Failure: TypeAlias = Damage | NotChecked


class ArchiveCheck(NamedTuple):
    """The result of checking one history's archive."""

    cluster_id: str
    entries: int
    is_sound: bool
    """False if it is damaged."""
    is_checked: bool
    """False if it has entries that this version cannot replay."""


class Verification(NamedTuple):
    backups: list[BackupFile]
    """All that were checked, the oldest first."""
    sound: int
    """The number of those that can be restored."""
    failed: int
    newer: int
    """The number of those that only a newer version can check."""
    archives: list[ArchiveCheck]
    damages: list[Damage]
    not_checked: list[NotChecked]


def verify(
    location: BackupLocation,
    cluster_ids: Sequence[str],
    progress: Progress,
    on_failure: Callable[[Failure], None],
) -> Verification:
    """Read all backups of these clusters, or of all, as a restore would, and replay the archives.

    Blocks; raises what the location raises.
    """
    backups, known = backups_in(location, *cluster_ids), dict[str, tuple[ChainLink, ChainLink]]()
    archives, damages, not_checked = list[ArchiveCheck](), list[Damage](), list[NotChecked]()

    def record(failure: Failure) -> None:
        # Else it was pruned meanwhile. Only a listing tells that from a refusal to read it.
        if failure.backup in location.files("backups"):
            if isinstance(failure, Damage):
                damages.append(failure)
            else:
                not_checked.append(failure)
            on_failure(failure)

    sound, intact = 0, set[str]()
    for file in reversed(backups):
        if (failure := _check_backup(location, file, progress, known, intact)) is None:
            sound += 1
        else:
            record(failure)
    failed, newer = len(damages), len(not_checked)
    for owner, file in {owner_of(each.name): each for each in backups}.items():
        if owner and (lost := Archive(location, owner).describe_lost_history()):
            record(Damage(file.name, lost))
    for archive in archives_in(location, [each.name for each in backups]):
        damages_before, not_checked_before = len(damages), len(not_checked)
        count, found = _check_current_archive(archive, progress)
        for failure in found:
            record(failure)
        is_sound = len(damages) == damages_before
        is_checked = len(not_checked) == not_checked_before
        archives.append(ArchiveCheck(archive.cluster_id, count, is_sound, is_checked))
    return Verification(backups, sound, failed, newer, archives, damages, not_checked)


def _check_backup(
    location: BackupLocation,
    file: BackupFile,
    progress: Progress,
    known: dict[str, tuple[ChainLink, ChainLink]],
    intact: set[str],
) -> Failure | None:
    try:
        backup = load_manifest(location, file.name)
        try:
            check(location, backup, progress, known)
        except NewerBackup as error:
            check_digests(location, backup, progress, intact)
            return NotChecked(file.name, str(error))
    except BadBackup as error:
        return Damage(file.name, str(error))
    return None


async def report_verification(
    calls: BackupCalls, cluster_id: str | None, location: BackupLocation, found: Verification
) -> str | None:
    """Record in the running cluster `cluster_id` what was found of its own backups.

    First adds a damage to `found` if the location has lost the cluster's last backup, or the
    cluster has discarded what the location ends with. Return any warning. Raises what
    the client and the location raise.
    """
    own = [each for each in found.backups if owner_of(each.name) == cluster_id]
    label, warning = await last_recorded(calls, cluster_id, location.url), None
    if label is not None and not any(name.startswith(label) for name in location.files("backups")):
        reason = f"the cluster's last backup is missing at {location.url}"
        checkpoint = f"/{label.rpartition('.')[2]}."
        if not own or any(
            checkpoint in name for name in location.files(f"{cluster_id}/checkpoints")
        ):
            found.damages.append(Damage(label, reason))
        else:
            warning = f"{reason}, unless another machine took it to its own folder of that name"
    if own and not (await compare(calls, Archive(location, cluster_id or ""))).is_same_history:
        reason = (
            "the cluster does not continue this backup and its archive, as after a rollback of its"
            " disks: take a new backup"
        )
        found.damages.append(Damage(own[-1].name, reason))
    damaged = [each.backup for each in found.damages if owner_of(f"{each.backup}.") == cluster_id]
    if not (own or damaged):
        return f"the result is not recorded in the cluster: {cluster_id} has no backup there"
    newer = [each.backup for each in found.not_checked if owner_of(each.backup) == cluster_id]
    await calls.note_verification(
        url=location.url,
        name=(damaged or newer or [own[-1].name])[0],
        index=own[-1].raft_index if own else 0,
        is_sound=not (damaged or newer),
        is_checked=bool(damaged or not newer),
    )
    return warning


def _check_current_archive(archive: Archive, progress: Progress) -> tuple[int, list[Failure]]:
    """Like `check_archive`; after a failure, check again if pieces expired since the listing."""
    count, failures = check_archive(archive, progress)
    if failures:
        for again in Archive(archive.location, archive.cluster_id).histories():
            if again.history == archive.history and set(archive.pieces) - set(again.pieces):
                return check_archive(again, progress)
    return count, failures


def check_archive(archive: Archive, progress: Progress) -> tuple[int, list[Failure]]:
    """Replay from each backup to the next one, and compare with it.

    Return the number of entries replayed, and each failure with the backup that it follows.
    """
    count, failures = 0, list[Failure]()
    progress.restart("replaying", sum(each.size for each in archive.pieces))
    for base, later in zip_longest(archive.backups, archive.backups[1:]):
        try:
            try:
                count += _check_replay(archive, base, later, progress)
            except NewerBackup as error:
                _read_entries(archive, base, later, progress)
                failures.append(NotChecked(base.name, str(error)))
        except BadBackup as error:
            failures.append(_archive_damage(archive, base, str(error)))
    for first, last in archive.missing_ranges():
        base = max(each for each in archive.backups if each.raft_index < first)
        failures.append(_archive_damage(archive, base, archive.describe_hole(first, last)))
    return count, failures


def _read_entries(
    archive: Archive, base: BackupFile, later: BackupFile | None, progress: Progress
) -> None:
    """Check the checksums and the order of the entries between two backups. Raises BadBackup."""
    location = archive.location
    with suppress(NewerBackup):  # the entries cannot be found without the backup's term
        with closing(load_known_state(location, load_manifest(location, base.name))) as state:
            term = state.machine.applied_term
        for entry in archive.entries(base.raft_index, term, progress):
            if later is not None and entry.index >= later.raft_index:
                return


def _archive_damage(archive: Archive, base: BackupFile, reason: str) -> Damage:
    """Return the damage of the entries after `base`, with a way out if a later backup exists."""
    later = next((each for each in archive.backups if each.raft_index > base.raft_index), None)
    if later is not None and f"{archive.location.url}/archive/" in reason:
        reason += (
            ". Keep this backup: to give up the moments up to the next one, delete the archive's"
            f" pieces whose entries lie within {base.raft_index + 1} to {later.raft_index}"
        )
    return Damage(base.name, reason)


def _check_replay(
    archive: Archive, base: BackupFile, later: BackupFile | None, progress: Progress
) -> int:
    location, end = archive.location, archive.restorable_range(base).last_index
    if end == base.raft_index:
        return 0
    if later is None or later.raft_index > end:
        with closing(load_state(location, load_manifest(location, base.name))) as state:
            return sum(1 for _ in replay_in_memory(archive, state.machine, end, progress))
    with closing(load_state(location, load_manifest(location, later.name))) as state:
        expected = Fingerprint(state.machine, state.logs)
        pending = state.machine.backlog.compactions
    with closing(load_state(location, load_manifest(location, base.name))) as state:
        entries = replay_in_memory(archive, state.machine, later.raft_index, progress, pending)
        count = sum(1 for _ in entries)
        match_background_work(state.machine, pending)
        difference = expected.describe_difference(state.machine)
    if difference is not None:
        raise BadBackup(f"replaying the archive does not reproduce {later.name}: {difference}")
    return count
