"""Planning the restore of a cluster: the backup to start from, and what to apply to it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from cute_logger.common.partitions import stored_name
from cute_logger.replication.state.machine import StateMachine

from .archive import Archive
from .catalog import BackupFile, BadBackup, load_manifest, time_text
from .deletion_search import LastState, group_deletions, is_pattern, last_states, name_matcher
from .expiry import names_text
from .fallback import (
    DISCARDED_HISTORY,
    histories_newest_first,
    readable_states,
    suggest_alternative,
)
from .location import BackupLocation
from .point_in_time import BackupRollForward, RestorePoint, backups_around
from .progress import NO_PROGRESS, Progress
from .replaying import ArchiveReplay, replay_in_memory, time_at
from .restore_plan import BackupOnly, RestorePlan

_APPROXIMATE = (
    ". --no-archive restores it approximately, from the backups alone,"
    " unless that may tear transactions"
)
_RUN_MS_MAX = 3_600_000
"""How far back the other deletions of one command are looked for."""


class RestoreTarget(NamedTuple):
    """The end of a restore. At most one field is set; with none, it is the newest state."""

    point: RestorePoint | None = None
    raft_index: int | None = None
    deletion_of: str | None = None
    """The stream or pattern before whose last deletion the restore ends."""


def plan_restore(
    location: BackupLocation,
    cluster_id: str,
    target: RestoreTarget,
    progress: Progress = NO_PROGRESS,
    *,
    use_archive: bool = True,
    even_if_torn: bool = False,
) -> RestorePlan:
    """Choose how to restore the cluster. Only a point can do without the archive.

    Without `even_if_torn`, such a plan fails if it may tear transactions. Blocks; raises BadBackup.
    """
    archive = Archive(location, cluster_id)
    plan: RestorePlan
    if target.deletion_of is not None:
        plan = plan_replay_to_deletion(archive, target.deletion_of, progress)
    elif target.raft_index is not None:
        plan = plan_replay_to_index(archive, target.raft_index, progress)
    else:
        point = target.point
        history = archive if point is None else point.history_in(archive)
        replay = plan_replay(history, point, progress) if use_archive else None
        plan = replay or _plan_from_backups(history, point, even_if_torn=even_if_torn)
        if history.history != archive.history:
            plan.warnings.append(DISCARDED_HISTORY)
        if point is None:
            end = replay.range.last_index if replay else plan.backup.index
            plan.warnings += filter(None, [archive.describe_lost_backup(end)])
    if (lost := archive.describe_lost_history()) is not None:
        plan.warnings.append(lost)
    return plan


def _plan_from_backups(
    archive: Archive, point: RestorePoint | None, *, even_if_torn: bool
) -> RestorePlan:
    location = archive.location
    if not archive.backups:
        raise BadBackup(f"there is no backup of cluster {archive.cluster_id} at {location.url}")
    newest = archive.backups[-1]
    if point is None:
        with suggest_alternative(archive, newest):
            return BackupOnly(location, load_manifest(location, newest.name))
    backup, later = backups_around(location, archive.cluster_id, point)
    if later is not None:
        return BackupRollForward(location, backup, later, point, even_if_torn=even_if_torn)
    plan = BackupOnly(location, backup)
    if point.timestamp > newest.timestamp:
        plan.warnings.append(f"changes after {time_text(newest.timestamp)} may be missing")
    return plan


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
        return _plan_to_time(archive, point.timestamp, progress)
    return _plan_to_offset(archive, point, point.stream, progress)


def plan_replay_to_index(archive: Archive, index: int, progress: Progress) -> ArchiveReplay:
    """Plan a restore whose last entry is `index`. Raises BadBackup."""
    earlier = [each for each in archive.backups if each.raft_index <= index]
    if not earlier:
        raise BadBackup(f"{archive.location.url} has no backup from before index {index}")
    reached = archive.restorable_range(earlier[-1])
    if index <= reached.last_index:
        return ArchiveReplay(archive, earlier[-1], progress, last_index=index)
    if later := archive.backups[len(earlier) :]:
        raise _gap_error(archive, f"index {index}", earlier[-1], later[0])
    raise BadBackup(f"index {index} is not archived: the last restorable moment is {reached.end}")


def plan_replay_to_deletion(archive: Archive, streams: str, progress: Progress) -> ArchiveReplay:
    """Plan a restore that ends just before the last deletion of a stream. Raises BadBackup.

    For a pattern, it ends before the first deletion of the last group (`group_deletions`).
    """
    histories = [each for each in histories_newest_first(archive) if each.pieces and each.backups]
    if not histories:
        raise BadBackup(
            f"{archive.location.url} has no archive, which --until-deleted requires:"
            " give --until a time before the deletion"
        )
    for history in histories:
        warnings = [] if history.history == archive.history else [DISCARDED_HISTORY]
        deletions = _find_deletions(history, streams, progress, warnings)
        runs = group_deletions(deletions) if is_pattern(streams) else ([each] for each in deletions)
        if (run := next(runs, None)) is None:
            continue
        first = run[-1]
        if first.deletion is None:
            later = next(each for each in history.backups if each > first.base)
            raise _gap_error(history, f"the deletion of {first.name}", first.base, later)
        if names := [each.name for each in run if each.appended_index > first.raft_index]:
            warnings.append(
                f"{names_text(names)} got records after {first.name} was deleted, which are not"
                " restored; `cute backup restore-stream` restores each stream up to its deletion"
            )
        with suppress(BadBackup):  # the restore does not need older files
            warnings += _earlier_deletion_hint(history, run, progress)
            if is_pattern(streams) and (earlier := next(runs, None)):
                warnings.append(_describe_omitted_changes(earlier))
        replay = ArchiveReplay(history, first.base, progress, last_index=first.raft_index)
        replay.deleted_at = first.timestamp
        replay.warnings += warnings
        return replay
    end = histories[0].restorable_range(histories[0].backups[-1]).end
    raise BadBackup(f"the archive has no deletion of {streams} up to its end at {end}")


def _find_deletions(
    archive: Archive, streams: str, progress: Progress, warnings: list[str]
) -> Iterator[LastState]:
    """Yield the deletions, also those in a gap, newest first."""
    end = archive.restorable_range(archive.backups[-1]).last_index
    moments = last_states(archive, name_matcher(stored_name(streams)), progress, warnings)
    return (each for each in moments if each.raft_index < end)


def _earlier_deletion_hint(archive: Archive, run: list[LastState], progress: Progress) -> list[str]:
    """Return a warning if the command that made `run` seems to have deleted others before."""
    first = run[-1]
    moments = last_states(
        archive, name_matcher("*"), progress, [], first.raft_index, first.timestamp - _RUN_MS_MAX
    )
    whole = next(group_deletions(chain(run, (each for each in moments if each.deletion))), [])
    earlier = [each for each in whole if each.raft_index < first.raft_index]
    return [_describe_omitted_changes(earlier)] if earlier and first in whole else []


def _describe_omitted_changes(run: list[LastState]) -> str:
    return (
        f"not restored, since deleted earlier: {names_text([each.name for each in run])}."
        f" --until-index {run[-1].raft_index} restores the state before that, at"
        f" {time_text(run[-1].timestamp)}"
    )


def _plan_to_time(archive: Archive, until_ms: int, progress: Progress) -> ArchiveReplay | None:
    earlier = [each for each in archive.backups if each.timestamp <= until_ms]
    if not earlier:
        return None
    base = earlier[-1]
    later = next((each for each in archive.backups if each > base), None)
    if later is not None and until_ms > archive.restorable_range(base).last_timestamp:
        if _has_gap_after(archive, base):
            raise _gap_error(archive, time_text(until_ms), base, later, _APPROXIMATE)
        return None
    # A backup may contain changes from shortly after its time, such as the deletion to undo.
    for previous in reversed(earlier[:-1]):
        is_connected = archive.restorable_range(previous).last_index >= base.raft_index
        if not (is_connected and (time_at(archive, base.raft_index) or 0) > until_ms):
            break
        base = previous
    replay = ArchiveReplay(archive, base, progress, until_ms=until_ms)
    if replay.is_at_end and replay.holes:
        raise BadBackup(f"{replay.holes[0]}. The last restorable moment is {replay.range.end}")
    return replay


def _plan_to_offset(
    archive: Archive, point: RestorePoint, stream: str, progress: Progress
) -> ArchiveReplay | None:
    """Stop before the entry that wrote the record, in the newest stream of that name with one."""
    later: BackupFile | None = None
    wanted: int | None = None  # the id of the stream that has the record in `later`
    warnings = list[str]()
    for base, machine in readable_states(archive, warnings):
        holder = _id_if_stream_has_offset(machine, stream, point.offset)
        if wanted is None or holder != wanted:
            end = archive.restorable_range(base).last_index
            end = end if later is None else min(end, later.raft_index)
            pieces = archive.chain(base.raft_index)
            progress.restart("searching", sum(each.size for each in pieces if each.first <= end))
            entries = replay_in_memory(archive, machine, end, progress)
            holders = (
                (each.index, _id_if_stream_has_offset(machine, stream, point.offset))
                for each in entries
            )
            if wanted is None:
                written_at = _last_holder_change(holders, holder)
            else:
                written_at = next((index for index, each in holders if each == wanted), None)
            if written_at is not None:
                replay = ArchiveReplay(archive, base, progress, last_index=written_at - 1)
                replay.warnings += warnings
                return replay
            if later is not None and wanted is not None:
                if _has_gap_after(archive, base):
                    raise _gap_error(archive, str(point), base, later, _APPROXIMATE)
                return None
        later, wanted = base, holder
    if wanted is not None:
        return None
    raise BadBackup(f"no backup or archive at {archive.location.url} has the record {point}")


def _id_if_stream_has_offset(machine: StateMachine, name: str, offset: int) -> int | None:
    """Return the id of the stream `name` if it has reached past `offset`, else None."""
    stream = machine.streams.get(name)
    return stream.id if stream is not None and stream.next_offset > offset else None


def _last_holder_change(
    holders: Iterable[tuple[int, int | None]], holder: int | None
) -> int | None:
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


def _gap_error(
    archive: Archive, point: str, base: BackupFile, later: BackupFile, hint: str = ""
) -> BadBackup:
    before, after = archive.restorable_range(base).end, archive.restorable_range(later).start
    return BadBackup(
        f"{point} is in a gap of the archive: the nearest restorable moments are {before} and"
        f" {after}{hint}"
    )
