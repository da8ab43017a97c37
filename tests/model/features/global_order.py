"""Reading all streams in global order, where every removal must be reported."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from math import inf
from typing import Any

from cute_logger.client import AsyncClient, Record, UnknownStream
from cute_logger.common.partitions import stored_name

from ..compare import View, reader
from ..contents import EPOCH_MS, SPAN_MS
from ..model import Entry, Model, Partition, PatternGroup, expect, require, rows_of
from ..run import DEADLINE_S, Run, eventually, flattened, listed, observer, operation
from .groups import ending_in_a_marker
from .streams import delete


def _located(model: Model, what: str, records: Sequence[Record]) -> list[tuple[Partition, Entry]]:
    """Look up each record's entry in the model, and check the records' contents and order."""
    found = []
    for record, row in zip(records, rows_of(records), strict=True):
        stored = stored_name(record.stream)  # the stream may have got partitions since the read
        named = (each for each in reversed(model.history) if each.stored == stored)
        partition = next(each for each in named if each.created_after < record.index)
        where = f"{what}: {partition.name} at {row.offset}"
        require(row.offset < partition.end, f"{where} was never written")
        entry = partition.entries[row.offset]
        entry.index = entry.index or record.index
        expect(where, (row, record.index), (entry.row, entry.index))
        found.append((partition, entry))
    writes = [(entry.write, entry.index) for _, entry in found]
    expect(f"{what}: order of writes", writes, sorted(writes))
    for partition in model.history:
        offsets = [entry.row.offset for each, entry in found if each is partition]
        expect(f"{what}: order in {partition.name}", offsets, sorted(set(offsets)))
    return found


def _check_gaps(what: str, partition: Partition, missed: Sequence[Entry], pages: list[Any]) -> None:
    """Check that each missed record is in a reported gap, or may have been compacted away."""
    # The gap of a deleted stream has the name of its successor, which may be a topic by now.
    gaps = [gap for page in pages for gap in page.gaps]
    gaps = [gap for gap in gaps if stored_name(gap.stream or "") == partition.stored]
    for entry in missed:
        index = entry.index or partition.created_after + 1
        require(
            entry.may_be_compacted or any(gap.through >= index for gap in gaps),
            f"{what}: {partition.name} at {entry.row.offset}, index {entry.index}, "
            f"is neither read nor in the gaps {gaps}",
        )


@reader
async def all_streams(view: View) -> None:
    model, size = view.run.model, view.random.choice([20, 20_000])
    records = await view.log.read_log("*", page_records=size, on_gap="skip")
    whole = _located(model, "global order", records)
    for partition, kept in view.kept.items():
        found = [entry.row for each, entry in whole if each is partition]
        expect(f"{partition.name} in the global order", found, [entry.row for entry in kept])
    require(all(partition in view.kept for partition, _ in whole), "a deleted stream was read")
    backwards = await view.log.read_log("*", order="desc", page_records=size, on_gap="skip")
    expect("global order backwards", _located(model, "backwards", backwards[::-1]), whole)
    if not whole:
        return
    await _between_times(view, whole)
    after = view.random.choice(whole)[1].index - 1
    pages = await listed(view.log.read_log_pages("*", after, page_records=size, on_gap="skip"))
    what = f"global order after {after}"
    found = _located(model, what, flattened(pages))
    expect(what, found, [(partition, entry) for partition, entry in whole if entry.index > after])
    for partition in model.history:
        later = {entry for entry in partition.entries if (entry.index or 0) > after}
        _check_gaps(what, partition, later.difference(view.kept.get(partition, ())), pages)


async def _between_times(view: View, whole: list[tuple[Partition, Entry]]) -> None:
    """Read a pattern in a time range whose bounds are usually timestamps of its records."""
    prefix = view.random.choice(["", view.random.choice(whole)[0].name[0]])
    matching = [(each, entry) for each, entry in whole if each.name.startswith(prefix)]
    times = [EPOCH_MS + view.random.randrange(SPAN_MS), *(e.row.timestamp for _, e in matching)]
    since, until = sorted(view.random.choices(times, k=2))
    since, until = view.random.choice([(since, until), (since, None), (None, until)])
    order, step = view.random.choice([("asc", 1), ("desc", -1)])
    options = {"from_time": since, "to_time": until, "order": order, "on_gap": "skip"}
    size = view.random.choice([50, 20_000])
    records = await view.log.read_log(f"{prefix}*", page_records=size, **options)
    what = f"{prefix}* in the times [{since}, {until}) {order}"
    found = _located(view.run.model, what, records[::step])
    first, end = since or 0, inf if until is None else until
    expect(
        what,
        [(each.name, entry.row) for each, entry in found],
        [(each.name, entry.row) for each, entry in matching if first <= entry.row.timestamp < end],
    )


@operation()
async def abandon_pattern_groups(run: Run) -> None:
    """Create two pattern groups that never advance; then trim records that only the first needs."""
    partition = await run.partition(lambda each: not (each.is_immutable or each.compacts))
    prefix = run.random.choice(["", partition.name[0]])
    for _ in range(2):
        name = f"abandoned-{len(run.model.pattern_groups)}"
        after, ends = await run.applied_index(), {each: each.end for each in run.model.history}
        await run.log.commit_offset(name, f"@{prefix}*", after)
        run.model.pattern_groups[name] = PatternGroup(prefix, after, ends)
        await run.append(partition, run.some(partition))
    await run.log.trim(partition.name, ends[partition])
    partition.trim(ends[partition])


@reader
async def pattern_groups(view: View) -> None:
    for name, group in view.run.model.pattern_groups.items():
        await _check_pattern_group(view, name, group)


async def _check_pattern_group(view: View, name: str, group: PatternGroup) -> None:
    """Check a pattern group's lag, and that it has a gap only if unread records were removed."""
    stream, what = f"@{group.prefix}*", f"{name} on {group.prefix}* after {group.after}"
    matching = [each for each in view.run.model.history if each.name.startswith(group.prefix)]
    info = await view.log.group(name)
    expect(what, [(each.stream, each.offset) for each in info.streams], [(stream, group.after)])

    # Removed records may still count; `all_streams` has supplied the indexes of the others.
    unread = {each: each.entries[group.ends.get(each, each.first) :] for each in matching}
    kept = [entry.index for each in matching for entry in view.kept.get(each, ())]
    written = [e.index or inf for each in matching if not each.is_deleted for e in unread[each]]
    least, most = (max([group.after, *indexes]) - group.after for indexes in (kept, written))
    lag = info.streams[0].lag
    require(least <= lag <= most, f"{what}: expected a lag of {least} to {most}, got {lag}")

    removed = [
        entry
        for each in matching
        for entry in unread[each]
        if entry.row.offset < view.starts.get(each, each.end)
    ]
    if not removed and info.gaps:
        await _check_false_gap(view, what, group, matching)
    elif not removed:
        view.run.counts["pattern groups without a gap"] += 1
    elif not all(entry.may_be_compacted for entry in removed):

        async def has_gap() -> None:  # a node keeps its last measurement if a new one times out
            expect(f"{what}: gaps", info.gaps or (await view.log.group(name)).gaps, [stream])

        await eventually(has_gap)
        view.run.counts["pattern groups with a gap"] += 1


async def _check_false_gap(
    view: View, what: str, group: PatternGroup, matching: list[Partition]
) -> None:
    """Check that a group that has lost no record has a gap only in the one documented case.

    If compaction removed the last record below a trim, the trim's gap may extend to the next
    retained record.
    """
    inexact = {
        each.stored: each.created_after
        for each in matching
        if (start := view.starts.get(each, 0)) and each.entries[start - 1].may_be_compacted
    }
    pages = view.log.read_log_pages(f"{group.prefix}*", group.after, on_gap="skip")
    gaps = [gap for page in await listed(pages) for gap in page.gaps]
    require(bool(gaps), f"{what}: the group has a gap, but its reader gets none")
    false = [gap for gap in gaps if gap.through <= inexact.get(stored_name(gap.stream or ""), inf)]
    expect(f"{what}: gaps", false, [])
    view.run.counts["pattern groups with a false gap after compaction"] += 1


@operation(is_retried=True)
async def consume_all_streams(run: Run) -> None:
    """Resume a group in the global order, and check that it gets each unread record once."""
    last, records = await ending_in_a_marker(run), []
    async with run.log.consume_log("*", group="projection", on_gap="skip") as consumer:
        async for record in consumer:
            records.append(record)
            if record.index == last.entries[-1].index and record.key == last.entries[-1].row.key:
                await consumer.transact()
                break
    got = {entry for _, entry in _located(run.model, "projection", records)}
    had = run.notes.setdefault("projected", set())
    require(not got & had, f"the projection got {len(got & had)} records again")
    had |= got
    for partition in run.model.partitions:
        partition.allow_removals()
        missed = [
            e.row.offset for e in filter(partition.is_certain, partition.entries) if e not in had
        ]
        require(not missed, f"the projection missed {missed} of {partition.name}")


@operation()
async def replace_a_followed_stream(run: Run) -> None:
    """Recreate a topic under a tail that names it, which must end before any new record."""
    topic = f"followed-{len(run.model.history)}"

    async def create_and_append() -> int:
        await run.create(topic, {"segment.bytes": 16_384}, run.random.choice([1, 2]))
        partition = run.random.choice(run.model.topic(topic))
        return (await run.append(partition, run.some(partition))).index

    last = await create_and_append()
    async with aclosing(run.log.tail_log_pages(topic, on_gap="skip")) as pages:
        await anext(page async for page in pages if page.next >= last)
        await delete(run, topic)
        await create_and_append()
        with suppress(UnknownStream):
            late = await anext(page async for page in pages if page.records)
            expect(f"records of {topic} after its recreation", late.records, [])


@observer
@asynccontextmanager
async def subscriber(run: Run) -> AsyncIterator[None]:
    """Tail all streams through every fault: each record must arrive once or be in a gap."""
    after, pages = await run.applied_index(), []
    known = {partition: partition.end for partition in run.model.history}

    async def follow() -> None:
        async with AsyncClient(run.cluster.urls, timeout=DEADLINE_S) as log:
            async for page in log.tail_log_pages("*", after, on_gap="skip"):
                pages.append(page)  # noqa: PERF401  # they are looked at while it runs

    following = asyncio.create_task(follow())
    try:
        yield
        await run.create(f"last-{len(run.steps)}", {})
        last = run.model.partitions[-1]
        index = (await run.append(last, run.some(last))).index

        async def caught_up() -> None:
            if following.done():
                following.result()
            require(pages and pages[-1].next >= index, "the subscriber did not reach the end")

        await eventually(caught_up)
    finally:
        following.cancel()
        with suppress(asyncio.CancelledError):
            await following
    got = {entry for _, entry in _located(run.model, "subscriber", flattened(pages))}
    for partition in run.model.history:
        partition.allow_removals()
        new = partition.entries[known.get(partition, partition.first) :]
        missed = [each for each in new if each not in got]
        _check_gaps("subscriber", partition, missed, pages)
