"""Planning the restore of a cluster: the backup to start from, and what to apply to it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from cute_logger.replication.state.machine import StateMachine

from .archive import Archive
from .catalog import BackupFile, BadBackup, load, newest, state_of, time_text
from .deletion_search import last_moments
from .location import BackupLocation
from .point_in_time import BackupRollForward, RestorePoint, backups_around
from .progress import NO_PROGRESS, Progress
from .replaying import ArchiveReplay, replay_in_memory, time_at
from .restore_plan import BackupOnly, RestorePlan

_APPROXIMATE = ". --no-archive restores it approximately, from the backups alone"


class RestoreTarget(NamedTuple):
    """The end of a restore. At most one field is set; with none, it is the newest state."""

    point: RestorePoint | None = None
    raft_index: int | None = None
    deletion_of: str | None = None
    """The stream before whose last deletion the restore ends."""


def plan_restore(
    location: BackupLocation,
    cluster_id: str,
    target: RestoreTarget,
    progress: Progress = NO_PROGRESS,
    *,
    use_archive: bool = True,
) -> RestorePlan:
    """Choose how to restore the cluster. Only a point can do without the archive.

    Blocks; raises BadBackup.
    """
    point = target.point
    if target.deletion_of is not None:
        return plan_replay_to_deletion(Archive(location, cluster_id), target.deletion_of, progress)
    if target.raft_index is not None:
        return plan_replay_to_index(Archive(location, cluster_id), target.raft_index, progress)
    if use_archive and (replay := plan_replay(Archive(location, cluster_id), point, progress)):
        return replay
    if point is None:
        return BackupOnly(location, newest(location, cluster_id))
    backup, later = backups_around(location, cluster_id, point)
    if later is None:
        return BackupOnly(location, backup)
    return BackupRollForward(location, backup, later, point)


def plan_replay(
    archive: Archive, point: RestorePoint | None, progress: Progress
) -> ArchiveReplay | None:
    """Plan a restore to `point`, or to the archive's end. Raises BadBackup, as for a gap.

    Return None if the archive has nothing to do with the point: it began later, has expired, or
    was given up.
    """
    if not (archive.pieces and archive.backups):
        return None
    if point is None:
        return ArchiveReplay(archive, archive.backups[-1], progress)
    if point.stream is None:
        return _to_time(archive, point.timestamp, progress)
    return _to_offset(archive, point, point.stream, progress)


def plan_replay_to_index(archive: Archive, index: int, progress: Progress) -> ArchiveReplay:
    """Plan a restore whose last entry is `index`. Raises BadBackup."""
    earlier = [each for each in archive.backups if each.raft_index <= index]
    if not earlier:
        raise BadBackup(f"{archive.location.url} has no backup from before index {index}")
    reached = archive.range_from(earlier[-1])
    if index <= reached.last_index:
        return ArchiveReplay(archive, earlier[-1], progress, last_index=index)
    if later := archive.backups[len(earlier) :]:
        raise _in_gap(archive, f"index {index}", earlier[-1], later[0])
    raise BadBackup(f"index {index} is not archived: the last restorable moment is {reached.end}")


def plan_replay_to_deletion(archive: Archive, stream: str, progress: Progress) -> ArchiveReplay:
    """Plan a restore that ends just before the stream's last deletion. Raises BadBackup."""
    if not (archive.pieces and archive.backups):
        raise BadBackup(f"{archive.location.url} has no archive, which --until-deleted requires")
    for moment in last_moments(archive, stream, progress):
        if moment.is_exact:
            replay = ArchiveReplay(archive, moment.base, progress, last_index=moment.raft_index)
            replay.deleted_at = moment.timestamp
            return replay
        if later := [each for each in archive.backups if each > moment.base]:
            raise _in_gap(archive, f"the deletion of {stream}", moment.base, later[0])
    end = archive.range_from(archive.backups[-1]).end
    raise BadBackup(f"the archive has no deletion of {stream} up to its end at {end}")


def _to_time(archive: Archive, until_ms: int, progress: Progress) -> ArchiveReplay | None:
    earlier = [each for each in archive.backups if each.timestamp <= until_ms]
    if not earlier:
        return None
    base = earlier[-1]
    later = next((each for each in archive.backups if each > base), None)
    if later is not None and until_ms > archive.range_from(base).last_timestamp:
        if _has_gap_after(archive, base):
            raise _in_gap(archive, time_text(until_ms), base, later, _APPROXIMATE)
        return None
    # A backup may contain changes from shortly after its time, such as the deletion to undo.
    for previous in reversed(earlier[:-1]):
        is_connected = archive.range_from(previous).last_index >= base.raft_index
        if not (is_connected and (time_at(archive, base.raft_index) or 0) > until_ms):
            break
        base = previous
    replay = ArchiveReplay(archive, base, progress, until_ms=until_ms)
    if replay.is_at_end and replay.holes:
        raise BadBackup(f"{replay.holes[0]}. The last restorable moment is {replay.range.end}")
    return replay


def _to_offset(
    archive: Archive, point: RestorePoint, stream: str, progress: Progress
) -> ArchiveReplay | None:
    """Stop before the entry that wrote the record, in the newest stream of that name with one."""
    later: BackupFile | None = None
    wanted: int | None = None  # the id of the stream that has the record in `later`
    for base in reversed(archive.backups):
        machine = state_of(archive.location, load(archive.location, base.name)).machine
        holder = _holder(machine, stream, point.offset)
        if wanted is None or holder != wanted:
            end = archive.range_from(base).last_index
            end = end if later is None else min(end, later.raft_index)
            chain = archive.chain(base.raft_index)
            progress.restart("searching", sum(each.size for each in chain if each.first <= end))
            entries = replay_in_memory(archive, machine, end, progress)
            holders = ((index, _holder(machine, stream, point.offset)) for index in entries)
            if wanted is None:
                written_at = _last_change(holders, holder)
            else:
                written_at = next((index for index, each in holders if each == wanted), None)
            if written_at is not None:
                return ArchiveReplay(archive, base, progress, last_index=written_at - 1)
            if later is not None and wanted is not None:
                if _has_gap_after(archive, base):
                    raise _in_gap(archive, str(point), base, later, _APPROXIMATE)
                return None
        later, wanted = base, holder
    if wanted is not None:
        return None
    raise BadBackup(f"no backup or archive at {archive.location.url} has the record {point}")


def _holder(machine: StateMachine, name: str, offset: int) -> int | None:
    """Return the id of the stream `name` if it has reached past `offset`, else None."""
    stream = machine.streams.get(name)
    return stream.id if stream is not None and stream.next_offset > offset else None


def _last_change(holders: Iterable[tuple[int, int | None]], holder: int | None) -> int | None:
    """Return the last index at which a stream other than `holder` got the record, if any."""
    changed_at = None
    try:
        for index, each in holders:
            if each not in (None, holder):
                changed_at, holder = index, each
    except BadBackup:
        if holder is None:  # else the damage follows the record, and the restore can do without
            raise
    return changed_at


def _has_gap_after(archive: Archive, base: BackupFile) -> bool:
    """Return whether the archive has entries from before the end of `base`, and from after it."""
    has_earlier = archive.pieces[0].first <= base.raft_index + 1
    return has_earlier and any(each.last > base.raft_index for each in archive.pieces)


def _in_gap(
    archive: Archive, point: str, base: BackupFile, later: BackupFile, hint: str = ""
) -> BadBackup:
    before, after = archive.range_from(base).end, archive.range_from(later).start
    return BadBackup(
        f"{point} is in a gap of the archive: the nearest restorable moments are {before} and"
        f" {after}{hint}"
    )
