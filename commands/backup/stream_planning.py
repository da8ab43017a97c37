"""Planning the restore of single streams: which ones, and as of which moment.

A name or a pattern selects streams as they were at `until`. Without that, it selects what the
cluster has lost: deleted streams, or the trimmed records of a stream that exists.
"""

from __future__ import annotations

import asyncio
import sys
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import groupby, islice

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import CuteError
from cute_logger.client.internal import require_latest_state
from cute_logger.client.models.descriptions import StreamInfo, as_stored
from cute_logger.client.protocol.wire import PATTERN
from cute_logger.common.partitions import stored_name, topic_of
from cute_logger.replication.model.partitions import partitions_of

from .archive import Archive
from .catalog import (
    Backup,
    BackupFile,
    BadBackup,
    load_manifest,
    load_outline,
    load_state,
    time_text,
)
from .deletion_search import (
    ExistingStream,
    LastState,
    find_trims,
    group_deletions,
    is_pattern,
    last_states,
    name_matcher,
)
from .expiry import names_text
from .fallback import DISCARDED_HISTORY, histories_newest_first, suggest_alternative
from .location import BackupLocation
from .owners import InvalidChoice, owners_with
from .planning import plan_replay
from .point_in_time import RestorePoint
from .progress import NO_PROGRESS, Progress
from .states import BackupState
from .stream_source import SavedStream, from_backup, from_moments, from_trims

ARCHIVE_WAIT_S = 15.0
"""Time to wait for a recent deletion to be archived; by default that takes up to 10 s."""


@dataclass
class StreamPlan:
    """The streams to restore, and where to read them."""

    new_name: str
    """The name that each stream gets; `*` stands for its own."""
    existing: set[str]
    """The ids of the matching streams that the cluster has."""
    sources: list[Callable[[], AbstractContextManager[list[SavedStream]]]] = field(
        default_factory=list
    )
    """One for each replay or backup. Entering one blocks, and may add warnings."""
    warnings: list[str] = field(default_factory=list)
    is_first_partition: bool = False
    """True for `NAME@0`: backups have it under its topic's name, and the others are left out."""
    may_lack_commits: bool = False
    """True if the source is a backup from before the wanted moment; commits leave no trace."""
    allows_open_cluster: bool = False
    """True if data that required tokens may go to a cluster without them."""

    def target_of(self, name: str) -> str:
        return self.new_name.replace("*", name)


async def plan_stream_restore(
    client: AsyncClient,
    location: BackupLocation,
    cluster_id: str,
    streams: str,
    progress: Progress = NO_PROGRESS,
    *,
    new_name: str | None = None,
    until: RestorePoint | None = None,
    use_archive: bool = True,
    even_if_open: bool = False,
) -> StreamPlan:
    """Plan the restore of a stream, or of those that match a pattern. Changes nothing.

    Blocks while it searches. Raises BadBackup, InvalidChoice, and what the client raises.
    """
    if is_pattern(streams) and "*" not in (new_name or "*"):
        raise InvalidChoice("--as: with a pattern, expected * for each name, as in '*.restored'")
    given, streams = streams, stored_name(streams)
    is_wanted = name_matcher(streams)
    await _commit_index(client)  # so that the list has all that was acknowledged
    is_valid = is_pattern(streams) or PATTERN.fullmatch(streams)  # the planner reports a bad name
    found = [
        each
        for each in map(as_stored, await client.streams(streams if is_valid else None))
        if each.name == streams or is_wanted(topic_of(each.name))
    ]
    plan = StreamPlan(new_name or "*", {each.id for each in found if each.id})
    plan.is_first_partition = given != streams
    # If the data's own cluster is open, its administrator has turned tokens off.
    plan.allows_open_cluster = even_if_open or (await client.cluster()).cluster_id == cluster_id
    planner = _Planner(client, streams, until, found, plan, progress)
    newest = Archive(location, cluster_id)
    plan.warnings += filter(None, [newest.describe_lost_history()])
    for archive in histories_newest_first(newest) if until is None else [until.history_in(newest)]:
        is_current = archive.history == newest.history
        await planner.search(archive, use_archive=use_archive, is_current=is_current)
        if plan.sources:
            plan.warnings += [] if is_current else [DISCARDED_HISTORY]
            return plan
    when = f" from before {until}" if until is not None else ""
    reason = f"no backup of cluster {cluster_id} at {location.url}{when} has records of {streams}"
    reason += " that the cluster does not have now" if found else ""
    if found and until is None:
        reason += "; --until TIME --as NAME restores an earlier state"
    for other in owners_with(location, streams, besides=cluster_id):
        reason += f"; cluster {other} has backups of {streams} there: --cluster-id {other}"
    raise BadBackup(". ".join([reason, *dict.fromkeys(plan.warnings)]))


class _Planner:
    """Adds the sources that one history has to a plan."""

    def __init__(
        self,
        client: AsyncClient,
        streams: str,
        until: RestorePoint | None,
        found: Sequence[StreamInfo],
        plan: StreamPlan,
        progress: Progress,
    ) -> None:
        self._client = client
        self._streams = streams
        self._is_wanted = name_matcher(streams)
        self._until = until
        self._names = {each.name for each in found}
        self._plan = plan
        self._progress = progress
        self._trimmed: ExistingStream | None = None
        """The existing stream, if its trimmed records are what the user may want."""
        starts = {each.name: each.log_start_offset for each in found}
        if until is None and not is_pattern(streams) and any(starts.values()):
            first = next(each for each in found if each.name == streams)
            self._trimmed = ExistingStream(streams, first.id or "", first.config, starts)
        self._commit_index: int | None = None
        """The cluster's commit index, if the history is that of the running cluster."""

    async def search(self, archive: Archive, *, use_archive: bool, is_current: bool) -> None:
        info = await self._client.cluster()
        is_own = is_current and info.cluster_id == archive.cluster_id
        self._commit_index = await _commit_index(self._client) if is_own else None
        self._trimmed = self._trimmed if is_own else None
        if self._commit_index is not None and archive.backups:
            is_ahead = archive.restorable_range(archive.backups[-1]).last_index > self._commit_index
            self._plan.warnings += [DISCARDED_HISTORY] if is_ahead else []
        if use_archive and archive.pieces and archive.backups:
            await self._search_archive(archive)
        if not self._plan.sources:
            await self._search_backups(archive)

    async def _has_changed(self, index: int, *, by_appends: bool) -> bool:
        """Return False if the streams are known to have lost no record that followed `index`.

        With `by_appends`, they must not have got one either.
        """
        if self._commit_index is None or index > self._commit_index:
            return True
        try:
            page = await self._client.read_log_page(self._streams, index, limit=1)
        except CuteError:
            return True
        return bool(page.gaps or (by_appends and page.records))

    # ---- from the archive

    async def _search_archive(self, archive: Archive) -> None:
        """Search the archive; again after a wait, if it has yet to get the last changes."""
        plan, until = self._plan, self._until
        for may_wait in (self._commit_index is not None, False):
            known, reached = len(plan.warnings), archive.restorable_range(archive.backups[-1])
            if until is None:
                moments = self._lost_in_archive(archive)
                is_behind = self._commit_index is not None and await self._has_changed(
                    reached.last_index, by_appends=False
                )
            else:
                moments, is_at_end = self._search_earlier(archive, until)
                is_behind = is_at_end and await self._has_changed(
                    reached.last_index, by_appends=True
                )
            is_cut = any(not m.is_exact and m.raft_index == reached.last_index for m in moments)
            if may_wait and (is_behind or is_cut) and await _await_archive(self._client, archive):
                archive = Archive(archive.location, archive.cluster_id)
                self._commit_index = await _commit_index(self._client)
                del plan.warnings[known:], plan.sources[:]
                continue
            if is_behind and all(each.is_exact for each in moments):
                plan.warnings.append(_not_archived_message(self._streams, reached.last_timestamp))
            self._add_last_states(archive, moments)
            return

    def _search_earlier(
        self, archive: Archive, until: RestorePoint
    ) -> tuple[list[LastState], bool]:
        """Return the streams at `until`, and whether the archive may end before that."""
        replay = plan_replay(archive, until, self._progress)
        if replay is None:
            return [], False
        index, warnings = replay.end_index(), self._plan.warnings
        warnings += replay.warnings
        search = partial(last_states, archive, self._is_wanted, self._progress, warnings, index)
        if is_pattern(self._streams):
            present = (each for each in search(since_ms=sys.maxsize) if each.deletion is None)
            chosen = [each for each in present if self._is_restorable(each.name, each.identity)]
        else:
            chosen = [*islice(moments := search(), 1)]
            if chosen and not (chosen[0].records or chosen[0].deletion):
                # It may have been created in the millisecond that selects its predecessor.
                with suppress(BadBackup):
                    older = islice(moments, 1)
                    chosen = [e for e in older if e.timestamp == until.timestamp] or chosen
            for each in chosen:
                self._check_name(each.identity)
                if each.raft_index < index and each.timestamp != until.timestamp:
                    warnings.append(
                        f"{each.name} did not exist at {until}: this is the stream that had the"
                        f" name until {time_text(each.timestamp)}"
                    )
        return chosen, replay.is_at_end

    def _lost_in_archive(self, archive: Archive) -> list[LastState]:
        plan = self._plan
        moments = last_states(archive, self._is_wanted, self._progress, plan.warnings)
        lost = (each for each in moments if each.identity not in plan.existing)
        return (
            self._last_deletion_group(lost)
            if is_pattern(self._streams)
            else self._single_deletion(archive, lost)
        )

    def _last_deletion_group(self, lost: Iterator[LastState]) -> list[LastState]:
        runs = group_deletions(lost)
        run = next(runs, [])
        with suppress(BadBackup):  # the restore does not need older files
            if earlier := next(runs, None):
                self._warn_of_omitted([each.name for each in earlier], earlier[-1].timestamp - 1)
        return run

    def _single_deletion(self, archive: Archive, lost: Iterator[LastState]) -> list[LastState]:
        """Return the stream's one deletion, or else add its trims. Raises InvalidChoice."""
        plan, existing = self._plan, self._trimmed
        trims = existing and find_trims(archive, existing, self._progress, plan.warnings)
        found = [] if trims else [*islice(lost, 1)]
        with suppress(BadBackup):  # a damaged old piece must not stop the restore of a newer stream
            found.extend(each for each in lost if each.records)
        choices = [(trims.before_ms, trims.records)] if trims else []
        _refuse_several(self._streams, choices + [(each.timestamp, each.records) for each in found])
        if existing and trims:
            self._check_name(existing.identity)
            plan.sources.append(
                partial(from_trims, archive, trims, existing, self._progress, plan.warnings)
            )
        return found

    def _add_last_states(self, archive: Archive, moments: Sequence[LastState]) -> None:
        warnings = self._plan.warnings
        if inexact := [each for each in moments if not each.is_exact]:
            names = names_text([each.name for each in inexact])
            warnings.append(_not_archived_message(names, min(each.timestamp for each in inexact)))
        for each in moments:
            if each.emptied_ms is not None and self._until is None:
                warnings.append(
                    f"trims had emptied {each.name} before it was deleted: to get its records, use"
                    f" --until {time_text(each.emptied_ms)}, or an earlier time"
                )
        ends = {
            base: archive.restorable_range(base).last_index for base in {m.base for m in moments}
        }
        for _, group in groupby(moments, lambda each: ends[each.base]):
            self._plan.sources.append(
                partial(from_moments, archive, [*group], self._progress, warnings)
            )

    # ---- from the backups alone

    async def _search_backups(self, archive: Archive) -> None:
        """Add the newest backup before `until` that has something to restore."""
        location, until, plan = archive.location, self._until, self._plan
        is_newest = True
        for at, file in reversed([*enumerate(archive.backups)]):
            with suggest_alternative(archive, file):
                if until is not None and not until.is_after_backup(location, file):
                    continue
                backup = load_manifest(location, file.name)
                names = [*filter(self._is_wanted, backup.streams)]
                state = load_state(location, backup) if names else None
            if state is None or not (names := [n for n in names if self._is_lost(state, n)]):
                if state is not None:
                    state.close()
                is_newest = False
                continue
            below = self._trimmed.starts if self._is_trimmed(state) and self._trimmed else {}
            if is_pattern(self._streams):
                self._check_previous_backup(archive, at, backup)
            else:
                self._check_name(state.machine.streams[self._streams].identity)
                if until is None:
                    _check_only_one(archive, file, backup, state, self._streams)
            when = time_text(file.timestamp)
            plan.may_lack_commits = until != RestorePoint(file.timestamp)
            if below:
                self._check_trims(archive, at, state)
            elif until is not None and not is_newest:
                plan.warnings.append(
                    f"the last backup before {until} lacks {self._streams}: this is as of {when}"
                )
            elif until != RestorePoint(file.timestamp) and await self._has_changed(
                file.raft_index, by_appends=until is not None
            ):
                plan.warnings.append(f"this is from a backup: changes after {when} may be missing")
            plan.sources.append(
                partial(from_backup, archive, file, backup, state, names, below, self._progress)
            )
            return

    def _is_lost(self, state: BackupState, name: str) -> bool:
        """Return whether the backup's stream is one to restore."""
        identity = state.machine.streams[name].identity
        if self._until is not None:
            return not is_pattern(self._streams) or self._is_restorable(name, identity)
        return identity not in self._plan.existing or self._is_trimmed(state)

    def _is_trimmed(self, state: BackupState) -> bool:
        """Return whether the backup has the existing stream, with records that it has lost."""
        existing, streams = self._trimmed, state.machine.streams
        if existing is None or not existing.is_in(state.machine):
            return False
        known = (name for name in existing.starts if name in streams)
        return any(streams[name].oldest_offset < existing.starts[name] for name in known)

    def _check_trims(self, archive: Archive, at: int, state: BackupState) -> None:
        """Warn if the previous backup has more trimmed records than backup number `at`."""
        if (
            self._trimmed is None
            or not at
            or not any(self._trimmed.starts_in(state.machine).values())
        ):
            return
        file = archive.backups[at - 1]
        self._plan.warnings.append(
            f"earlier trims of {self._streams} are not undone: --until {time_text(file.timestamp)}"
            " restores the stream as of the previous backup"
        )

    def _check_previous_backup(self, archive: Archive, at: int, backup: Backup) -> None:
        """Warn if the previous backup has matching streams that are gone, and not in `backup`."""
        if at and self._until is None:
            file = archive.backups[at - 1]
            with suppress(BadBackup):
                names = {
                    *filter(self._is_wanted, load_manifest(archive.location, file.name).streams)
                }
                if names := names - backup.streams.keys() - self._names:
                    self._warn_of_omitted([*names], file.timestamp)

    # ---- both

    def _is_restorable(self, name: str, identity: str) -> bool:
        """Return False for a stream that exists, unless it is restored under another name."""
        return identity not in self._plan.existing or self._plan.target_of(name) != name

    def _check_name(self, identity: str) -> None:
        if not self._is_restorable(self._streams, identity):
            what = " and is missing only trimmed records: use --as NAME to restore them"
            if self._until is not None:
                what = ": use --as NAME to restore its earlier state"
            raise InvalidChoice(f"{self._streams} exists{what} as a new stream")

    def _warn_of_omitted(self, names: Sequence[str], timestamp: int) -> None:
        self._plan.warnings.append(
            f"not restored, since deleted earlier: {names_text(names)}. --until"
            f" {time_text(timestamp)} restores the streams as they were before that"
        )


async def _commit_index(client: AsyncClient) -> int:
    """Return a Raft index that covers all that was acknowledged; later requests see it too."""
    await require_latest_state(client)
    return client.session_token


def _not_archived_message(names: str, timestamp: int) -> str:
    return (
        f"the archive does not reach the last change of {names}: changes after"
        f" {time_text(timestamp)} may be missing"
    )


async def _await_archive(client: AsyncClient, archive: Archive) -> bool:
    """Wait a while for the archive to catch up with the cluster; return whether it has grown."""
    info, deadline = await client.cluster(), time.monotonic() + ARCHIVE_WAIT_S
    if info.cluster_id != archive.cluster_id:
        return False
    end = first_end = archive.pieces[-1].last
    while end < info.commit_index and time.monotonic() < deadline:
        await asyncio.sleep(0.5)
        pieces = Archive(archive.location, archive.cluster_id).pieces
        end = max((each.last for each in pieces), default=end)
    return end > first_end


def _check_only_one(
    archive: Archive, file: BackupFile, backup: Backup, state: BackupState, name: str
) -> None:
    """Raise InvalidChoice if older backups have records of another stream of that name."""
    older = _older_stream_backups(archive, file, name, state.machine.streams[name].id)
    choices = [backup, *(each for each in older if _record_count_in(each, name))]
    _refuse_several(
        name, [(_time_of(archive, each), _record_count_in(each, name)) for each in choices]
    )


def _time_of(archive: Archive, backup: Backup) -> int:
    return next(each.timestamp for each in archive.backups if each.name.startswith(backup.label))


def _refuse_several(name: str, choices: Sequence[tuple[int, int]]) -> None:
    """Raise InvalidChoice if there is a choice of streams, each with its time and records."""
    if len(choices) > 1:
        # Scripts parse these lines, so "records" has no singular here.
        lines = "".join(f"  --until {time_text(ms)}  {count} records\n" for ms, count in choices)
        raise InvalidChoice(
            f"{name} was deleted and recreated: there are {len(choices)} different streams"
            f" of that name, the newest first:\n{lines}Choose one with --until; nothing was changed"
        )


def _record_count_in(backup: Backup, name: str) -> int:
    return sum(backup.streams[each] for each in partitions_of(backup.streams, name))


def _older_stream_backups(
    archive: Archive, newest: BackupFile, name: str, number: int
) -> Iterator[Backup]:
    """Yield the last readable backup of each stream that had the name before stream `number`."""
    location, files = archive.location, [each.name for each in archive.backups if each < newest]

    @cache
    def number_in(file: str) -> int:
        with suppress(BadBackup):  # a damaged old backup must not stop the restore of a sound one
            found = load_manifest(location, file)
            if name in found.streams:
                with closing(load_outline(location, found)) as state:
                    return state.machine.streams[name].id
        return 0

    def last_until(at: int) -> tuple[int, str]:
        """Return the stream's number and the file of the last backup up to `at` that has it."""
        having = (file for file in reversed(files[: at + 1]) if number_in(file))
        return next(((number_in(file), file) for file in having), (0, ""))

    # Streams' numbers only grow, so bisection spares reading hundreds of checkpoints.
    while end := bisect_left(range(len(files)), (number, ""), key=last_until):
        number, file = last_until(end - 1)
        if file:
            yield load_manifest(location, file)
