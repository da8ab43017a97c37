"""Copying what a location lacks of a partition.

Neither a name nor an id proves that a stream is the one that was copied: a restore changes the id
and keeps the records, and a rolled-back disk does the opposite. So the records are compared.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from cute_logger.client.api.partial_results import RETENTION
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import Forbidden, SessionLost, UnknownGroup
from cute_logger.client.internal import set_default_consistency
from cute_logger.client.models.descriptions import as_stored
from cute_logger.client.models.streams import Page
from cute_logger.client.record import Record
from cute_logger.common.partitions import split_partition

from ..admin.state_streams import is_compacted
from ..backup.location import BackupLocation, Folder
from .catalog import (
    FORMAT,
    STAGED,
    Catalog,
    Commit,
    HistoryError,
    Marker,
    catalogs_in,
    check_exclusive_writes,
)
from .cluster import has_tombstones
from .continuity import Continuity
from .parquet import Writer
from .source import Comparison, Source, last_record


class Diverged(HistoryError):
    """The stream does not continue the history at the location."""


@dataclass
class CopyResult:
    """The result of one run for one partition."""

    stream: str
    records: int = 0
    files: int = 0
    bytes: int = 0
    generation: int = 1
    end: int = 0
    """The offset below which the location has all records, except for gaps."""
    gaps: list[tuple[int, int]] = field(default_factory=list)
    overflow: list[str] = field(default_factory=list)
    """The new files in the folder of 1970-01-01 that have records of later days."""
    began_at: int = 0
    """The first offset of the generation, if this run began it."""
    has_seconds: bool = False
    """True if timestamps in the new files seem to be in seconds."""


async def prepare_sources(
    client: AsyncClient, pattern: str, location: BackupLocation, group: str
) -> list[Source]:
    """Publish what killed runs have committed, and return the partitions that match."""
    for catalog in await asyncio.to_thread(catalogs_in, location, STAGED):
        with suppress(HistoryError):  # the copy of that partition reports it
            await asyncio.to_thread(catalog.publish)
    # This validates the pattern, and has the node catch up.
    began = (await client.read_log_page(pattern, until=0, consistency="linearizable")).index
    set_default_consistency(client, "local")  # the session includes that page
    infos = {each.name: each for each in map(as_stored, await client.streams(pattern))}
    parts = sorted(map(split_partition, infos))
    catalogs = [Catalog(location, *each) for each in parts]
    generations: dict[str, int | None] = {}
    positions = []
    with suppress(UnknownGroup, Forbidden):  # each partition that needs the group reports that
        positions = (await client.group(group)).streams
    continuity = Continuity(client, location, group, positions, infos)
    return [
        Source(client, each, group, generations, continuity, began, infos[each.name])
        for each in catalogs
    ]


async def copy(
    source: Source,
    done: CopyResult,
    progress: Callable[[int, int], None],
    *,
    may_diverge: bool = False,
) -> Commit | None:
    """Copy the partition's records up to `_stop_offset`, count them in `done`, and return the head.

    Raises Diverged, unless `may_diverge` allows a new generation; StorageError, OSError, and what
    the client raises.
    """
    catalog, stops = source.catalog, dict[str | None, int]()
    if isinstance(catalog.location, Folder) and len(f"stream={catalog.stream}") > 255:
        raise HistoryError("its folder's name would exceed 255 characters")
    marker = await asyncio.to_thread(catalog.marker)
    head = first_head = await asyncio.to_thread(catalog.head, repairs=True)
    if marker.number > (head.number if head else 0):
        if source.continuity.has_progress:
            await asyncio.to_thread(catalog.check_head, marker.number, source.group)
        else:  # removing the group accepts the loss
            await asyncio.to_thread(catalog.location.remove, catalog.marker_path)
            marker = replace(marker, number=0)
    while True:
        bounds = await source.bounds()  # after the head, so that it has all of that
        stop = stops.setdefault(bounds.stream_id, await _stop_offset(source, head, bounds))
        generation = head.generation if head else 1
        if await _is_idle(source, head, bounds):
            done.generation, done.end = generation, bounds.high_watermark
            break
        draft, reason = await _next_empty_commit(source, head, bounds)
        is_changed = head is not None and (draft.generation, draft.last) != (generation, head.last)
        if (draft.start < stop or is_changed) and (reason is None or may_diverge):
            commit = await _fill_and_commit(source, head, first_head, draft, stop, progress)
            if commit is not None:
                done.records += sum(file.records for file in commit.files)
                done.bytes += sum(file.size for file in commit.files)
                done.files += len(commit.files)
                done.gaps += commit.gaps
                done.overflow += [file.name for file in commit.files if file.is_overflow]
                done.has_seconds |= any(file.has_seconds for file in commit.files)
                done.began_at = commit.start if reason else done.began_at
                may_diverge = False
        previous, head = head, await asyncio.to_thread(catalog.head)
        if head != previous:  # this or a concurrent run has committed
            continue
        if reason is not None:
            source.generations[catalog.stream] = None
            raise Diverged(f"not the stream that was copied to this location: {reason}")
        done.generation, done.end = generation, draft.start
        end = max(stop, done.end)  # the stream may end in compacted offsets
        await source.record_progress(bounds.stream_id, end, draft.number - 1, head)
        break
    if head is not None:
        await asyncio.to_thread(_update_marker, source, marker, head, bounds.high_watermark)
    if (newest := source.generations.get(catalog.stream, 1)) is not None:
        source.generations[catalog.stream] = max(newest, done.generation)
    return head


def _update_marker(source: Source, marker: Marker, head: Commit, high_watermark: int) -> None:
    if is_compacted(source.info) and head.end >= high_watermark:
        source.catalog.write_marker(head, complete_at=int(time.time() * 1000))
    elif (head.number, head.end) != (marker.number, marker.end):
        source.catalog.write_marker(head)


async def _stop_offset(source: Source, head: Commit | None, bounds: Page) -> int:
    """Return the partition's end when the run began, so that it copies no part of a transaction.

    With retention it is the current end, since the next run may come too late.
    """
    end = bounds.high_watermark
    if end == (head.end if head else 0) or bounds.index <= source.began:
        return end
    later = await source.client.read_log_page(source.partition, source.began, limit=1, max_bytes=1)
    if later.records:
        config = (await source.cluster.stream(source.name)).config
        if all(config.get(name, -1) == -1 for name in RETENTION):
            return min(end, later.records[0].offset)
    return end


async def _is_idle(source: Source, head: Commit | None, bounds: Page) -> bool:
    """Return whether the partition is empty, and the group and the location are at its end.

    The group is then left alone, because even a lease restarts the time of `delete.idle.ms`.
    """
    end = head.end if head else 0
    if source.is_system or not bounds.log_start_offset == bounds.high_watermark == end:
        return False
    return await source.client.committed_offset(source.group, source.partition) == end


async def _next_empty_commit(
    source: Source, head: Commit | None, bounds: Page
) -> tuple[Commit, str | None]:
    """Return the next commit, still empty, and the reason if it starts a new generation."""
    newest = source.generations.get(source.catalog.stream, 1)
    draft = Commit(FORMAT, 1, secrets.token_hex(8), newest or 1, bounds.stream_id, 0, 0)
    if head is None:
        return draft, None if newest else "another of its partitions differs"
    draft = replace(draft, number=head.number + 1, generation=head.generation)
    same = replace(draft, start=head.end, end=head.end)
    is_long_enough = bounds.high_watermark >= head.end
    found = None
    if is_long_enough:
        if head.last is not None:
            with suppress(SessionLost):  # the cluster has not reached that Raft index
                records = await anext(source.pages(head.last.index - 1, head.last.offset), None)
                if records and records[0].offset == head.last.offset:
                    found = last_record(records[0])
        if not head.end or (found is not None and found == head.last):
            return replace(same, last=head.last), None
        is_same_id = head.stream_id == bounds.stream_id
        is_fixed = is_same_id and source.is_system  # it has no group, and is never recreated
        if found is None and (is_fixed or await _is_noted(source, head, bounds)):
            # Under another id the records may have other Raft indexes.
            return replace(same, last=head.last if is_same_id else None), None
    commits = await asyncio.to_thread(
        source.catalog.generation_commits, head, bounds.log_start_offset
    )
    compared = await source.compare(commits, bounds, head.end, skips_missing=True)
    if found and head.last and found.digest != head.last.digest and compared.differs_at is None:
        compared = compared._replace(differs_at=found.offset)  # its file is gone
    reason = await _divergence(source, head, bounds, compared, has_last=found is not None)
    if reason is None:
        return same, None
    start, generation = compared.equal_until or 0, max(head.generation + 1, newest or 1)
    # Records that were trimmed, or whose copies have expired, could not be compared.
    tokens = await source.record_progress(bounds.stream_id, 0, head.number)
    proven = await asyncio.to_thread(_proven_end, source.catalog, head, tokens, start)
    if proven <= (bounds.high_watermark if compared.differs_at is None else compared.differs_at):
        start = proven
    return replace(draft, generation=generation, start=start, end=start), reason


async def _divergence(
    source: Source, head: Commit, bounds: Page, compared: Comparison, *, has_last: bool
) -> str | None:
    """Return why the stream does not continue `head`, or None if the comparison shows that it does.

    `has_last` is true if the stream has a record at the last copied offset.
    """
    if bounds.high_watermark < head.end:
        return f"it ends at offset {bounds.high_watermark}, and its copy at {head.end}"
    if compared.difference:
        return compared.difference
    if compared.equal_until is None:
        return "no copied record is left to compare, and the group has no note of it"
    last = head.last.offset if head.last else head.end - 1
    if has_last or compared.equal_until > last:
        return None
    # Earlier records prove nothing about the last: compaction may have removed another one there.
    # Neither does the stream's id, which a rolled-back disk keeps.
    if head.token in await source.cluster.noted_tokens(source.name):
        return None  # by a concurrent run, or under another name of the location
    return f"the record at offset {last} cannot be compared, and the group has no note of it"


async def _is_noted(source: Source, head: Commit, bounds: Page) -> bool:
    """Return whether the cluster's notes show that the stream had the records of `head`."""
    _, *tokens = await source.record_progress(bounds.stream_id, 0, head.number) or [""]
    # A moved location has a new group, without any note. Its earlier group may still exist.
    if noted := tokens or await source.cluster.noted_tokens(source.name):
        return head.token in noted
    if not head.last or (head.stream_id, head.end) != (bounds.stream_id, bounds.log_start_offset):
        return False
    # A disk that was rolled back to before the first copy has no note either.
    page = await source.client.read_log_page(source.partition, 1, limit=1)
    if (head.stream_id, head.last.index) not in [(g.stream_id, g.through) for g in page.gaps]:
        return False
    return bounds.high_watermark > head.end or (source.info.last_timestamp or 0) <= head.copied_at


def _proven_end(catalog: Catalog, head: Commit, tokens: list[str], least: int) -> int:
    """Return the offset up to which the group's `tokens` prove the history; at least `least`."""
    commit, end = head if tokens[1:] else None, head.end
    while commit is not None and (end := min(end, commit.end)) > least:
        if commit.token in tokens:
            return end
        end = min(end, commit.start)
        commit = catalog.commit(commit.number - 1)
    return least


async def _fill_and_commit(
    source: Source,
    head: Commit | None,
    first_head: Commit | None,
    draft: Commit,
    stop: int,
    progress: Callable[[int, int], None],
) -> Commit | None:
    """Fill `draft` with records, at most until `stop` is reached, and commit it.

    `first_head` was the head when the run began. Return None if there is nothing to commit, or if
    another run has committed first.
    """
    catalog, end, last = source.catalog, draft.start, draft.last
    await asyncio.to_thread(check_exclusive_writes, catalog.location)
    gaps: list[tuple[int, int]] = []
    with Writer(catalog, draft.generation) as writer:
        async for records in _below(stop, source.pages(last.index - 1 if last else 0, end)):
            if records[-1].offset - end >= len(records):
                offsets = [each.offset for each in records]
                gaps += await _removed_ranges(source, last.index if last else 1, end, offsets)
            progress(len(records), await asyncio.to_thread(writer.add, records))
            end, last = records[-1].offset + 1, last_record(records[-1])
            if end >= stop or writer.is_full:
                break
        else:
            gaps += (rest := await _removed_ranges(source, last.index if last else 1, end, [stop]))
            end = rest[-1][1] if rest else end
        is_continued = head is not None and head.generation == draft.generation
        if end == draft.start and (head is None or (is_continued and last == head.last)):
            return None
        files, contents = await asyncio.to_thread(writer.finish)
        now_ms = int(time.time() * 1000)
        commit = replace(draft, end=end, last=last, copied_at=now_ms, files=files, gaps=gaps)
        commit = await _with_facts_for_replay(source, head, first_head, commit)
        # This also proves that all pages, which are read by name, are of the same stream.
        proven = (commit, head if is_continued else None)
        await source.record_progress(draft.stream_id, draft.start, draft.number - 1, *proven)
        # For other streams, `record_progress` decides when this listing of all files is needed.
        if source.is_system and (
            head is None
            or gaps
            or await asyncio.to_thread(any, (catalog.location.exists(f.name) for f in files))
        ):
            await asyncio.to_thread(catalog.check_head, 0, source.group)
        if head is None:
            await source.continuity.check()
        return commit if await asyncio.to_thread(catalog.append, commit, contents) else None


async def _with_facts_for_replay(
    source: Source, head: Commit | None, first_head: Commit | None, commit: Commit
) -> Commit:
    catalog, was_compacted, late_at = source.catalog, is_compacted(source.info), None
    if head is not None and commit.start:
        was_compacted, late_at = was_compacted or head.was_compacted, head.late_at
        if late_at is not None and late_at >= commit.start:  # a new generation replaces that copy
            kept = await asyncio.to_thread(catalog.generation_commits, head, commit.start - 1)
            late_at = kept[0].late_at if kept and kept[0].start < commit.start else None
        if commit.has_holes:
            info = await source.cluster.stream(source.partition)  # as it is after the reads
            if not has_tombstones(info, commit.stream_id, commit.start):
                # The run's own commits are recent, however long the records after them have waited.
                is_late = await asyncio.to_thread(catalog.is_late, first_head or head, info.config)
                late_at = commit.start if is_late else late_at
    return replace(
        await asyncio.to_thread(catalog.with_summaries, commit, head),
        indexes=await source.cluster.indexes(source.name),
        was_compacted=was_compacted,
        late_at=late_at,
    )


async def _below(stop: int, pages: AsyncIterator[list[Record]]) -> AsyncIterator[list[Record]]:
    async for records in pages:
        if records[0].offset >= stop:
            return
        yield [each for each in records if each.offset < stop]


async def _removed_ranges(
    source: Source, after: int, start: int, offsets: list[int]
) -> list[tuple[int, int]]:
    """Return the ranges from `start` on between `offsets` that a trim or retention has removed.

    What compaction has removed is no gap, although it can move the log start offset too.
    """
    log_start = (await source.bounds()).log_start_offset
    starts = [start, *(each + 1 for each in offsets)]
    holes = ((low, min(high, log_start)) for low, high in zip(starts, offsets, strict=False))
    gaps = [(low, high) for low, high in holes if low < high]
    if gaps and is_compacted(await source.cluster.stream(source.name)):
        page = await source.client.read_log_page(source.partition, after, limit=1)
        return gaps[:1] if any(gap.why == "trim" for gap in page.gaps) else []
    return gaps
