"""Reads through history: every record equals the model's, and every hole is reported."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from operator import itemgetter
from pathlib import Path

from cute_logger.client import AsyncClient, Gap, Record
from cute_logger.history import AsyncHistoryClient

from ..model import Partition, Row, expect, require
from ..run import Run, observer, operation

type Stored = tuple[str, Row]
"""A record, with the name of its partition."""


@operation()
async def replay_history(run: Run) -> None:
    """Copy a partition to a new location, trim it, and read all that it had."""
    partition = await run.partition()
    await run.append(partition, run.some(partition))
    location = run.folder / f"replay-{run.random.getrandbits(64):x}"
    await run.cute("history", "copy", _pattern(partition), location, "--group", "replay")
    await run.log.delete_group("replay")
    start = (await run.log.stream(partition.name)).log_start_offset
    if not partition.is_immutable:
        await run.log.trim(partition.name, before := run.random.randint(start, partition.end))
        partition.trim(before)
    async with AsyncHistoryClient(location, run.cluster.urls) as log:
        holes = await _replay(run, log, partition)
    require(all(each.stop <= start for each in holes), f"replay from {start}: false gaps {holes}")


@operation()
async def resume_replay_after_trim(run: Run) -> None:
    """Stop a consumer within a batch, trim that batch, and have the consumer finish it."""
    partition = await run.partition()
    pattern, start = _pattern(partition), partition.end
    after = (await run.log.read_log_page(pattern, until=0, consistency="linearizable")).index
    await run.append(partition, run.some(partition))
    location = run.folder / f"replay-{run.random.getrandbits(64):x}"
    await run.cute("history", "copy", pattern, location, "--group", "replay")
    start = max(start, (await run.log.stream(partition.name)).log_start_offset)
    await run.log.commit_offset("resuming", f"@{pattern}", after)
    records = []
    for count in (1, partition.end + 1):
        async with (
            AsyncHistoryClient(location, run.cluster.urls) as log,
            log.consume_log(pattern, group="resuming", until_empty=True, on_gap="skip") as consumer,
        ):
            if batch := await consumer.batch(count):
                await consumer.transact()
            records += batch
        if not partition.is_immutable:
            await run.log.trim(partition.name, partition.end)
            partition.trim(partition.end)
    for group in ("replay", "resuming"):
        await run.log.delete_group(group)
    lacking = _compare(f"resumed replay of {partition.name}", partition, records)
    require(all(offset < start for offset in lacking), f"the resumed replay lacks {lacking}")


@operation()
async def replay_all_partitions(run: Run) -> None:
    """Copy a topic, trim one partition to its end, and rebuild from all with a new group."""
    emptied = await run.partition()
    partitions = run.model.topic(emptied.topic)
    await run.append(emptied, run.some(emptied))
    location = run.folder / f"replay-{run.random.getrandbits(64):x}"
    await run.cute("history", "copy", emptied.topic, location, "--group", "replay")
    starts = {each.name: (await run.log.stream(each.name)).log_start_offset for each in partitions}
    if not emptied.is_immutable:
        await run.log.trim(emptied.name, emptied.end)
        emptied.trim(emptied.end)
    options = {"group": "rebuilding", "partition": "all", "until_empty": True, "on_gap": "skip"}
    async with (
        AsyncHistoryClient(location, run.cluster.urls) as log,
        log.consume(emptied.topic, after=run.log.session_token, **options) as consumer,
    ):
        records = [record async for record in consumer]
    for group in ("replay", "rebuilding"):
        await run.log.delete_group(group)
    for partition in partitions:
        own = [record for record in records if record.stream == partition.name]
        lacking = _compare(f"rebuild of {partition.name}", partition, own)
        start = starts[partition.name]
        require(all(offset < start for offset in lacking), f"the rebuild lacks {lacking}")


@observer
@asynccontextmanager
async def replay_across_clusters(run: Run) -> AsyncIterator[None]:
    """Read through the run's lasting location, whatever restores and faults it has seen."""
    yield
    async with AsyncHistoryClient(run.folder / "history", run.cluster.urls) as log:
        for partition in run.model.partitions:
            await _replay(run, log, partition)


async def check_whole_replay(run: Run, location: Path, topic: str, expected: list[Stored]) -> None:
    """Compare strict replays of a topic, by its name and by a pattern, with all that it had."""

    def check(what: str, records: list[Record], wanted: list[Stored]) -> None:
        found = [(r.stream, _row_of(r)) for r in records]
        # A restore keeps only the order of each partition, and of each key.
        by_partition = itemgetter(0)
        expect(
            f"{what} of {topic}", sorted(found, key=by_partition), sorted(wanted, key=by_partition)
        )

    key = run.random.choice([row.key for _, row in expected if row.key] or [b"none"])
    options = {"consistency": "linearizable", "page_records": run.random.choice([2, 500])}
    async with AsyncHistoryClient(location, run.cluster.urls, strict=True) as log:
        by_name = await log.read(topic, limit=len(expected) + 1, consistency="linearizable")
        check("replay by name", by_name, expected)
        check("replay by pattern", await log.read_log(f"{topic}*", **options), expected)
        newest_first = await log.read_log(f"{topic}*", order="desc", **options)
        check("descending replay", newest_first[::-1], expected)
        of_key = await log.read_log(f"{topic}*", key=key, **options)
        check("replay by key", of_key, [each for each in expected if each[1].key == key])
    exported = await run.cute("export", topic, "--history", location)
    expect(f"lines of the export of {topic}", exported.count(b"\n"), len(expected))
    run.counts["replays of restored topics"] += 1


def _row_of(record: Record) -> Row:
    return Row(record.offset, record.key, record.value, tuple(record.header_list), record.timestamp)


def _pattern(partition: Partition) -> str:
    return f"{partition.topic}@{partition.number}"


async def _replay(run: Run, log: AsyncClient, partition: Partition) -> list[range]:
    """Compare a read by offset, and one in the global order, with the model; return the holes."""
    what, records, holes = f"replay of {partition.name}", list[Record](), list[range]()
    partition.allow_removals()
    start = None
    while True:
        try:
            async for page in log.read_pages(partition.name, start, consistency="linearizable"):
                records += page.records
            break
        except Gap as gap:
            start = gap.end
            if gap.facts["why"] == "compacted":  # a tombstone that a late copy may have missed
                require(partition.was_compacted, f"{what}: {gap.detail}")
            else:
                holes.append(range(gap.start, gap.end))
    lacking = _compare(what, partition, records)
    require(all(any(n in each for each in holes) for n in lacking), f"{what} lacks {lacking}")
    run.counts["trimmed records replayed"] += sum(r.offset < partition.start for r in records)
    if not run.model.is_recreated(partition):  # else the pattern has its predecessors too
        pages = [page async for page in log.read_log_pages(_pattern(partition), on_gap="skip")]
        lacking = _compare(what, partition, [each for page in pages for each in page.records])
        require(not lacking or any(page.gaps for page in pages), f"{what} by index lacks {lacking}")
    return holes


def _compare(what: str, partition: Partition, records: list[Record]) -> list[int]:
    """Check the records and their order; return the offsets that are missing, and not compacted."""
    offsets = {each.offset for each in records}
    rows = [*map(_row_of, records)]
    expect(what, rows, [each.row for each in partition.entries if each.row.offset in offsets])
    partition.allow_removals()
    own = partition.entries[partition.first :]  # a restored stream never had the earlier ones
    needed = (each.row.offset for each in own if not each.may_be_compacted)
    return [offset for offset in needed if offset not in offsets]
