"""Consumer groups: committed offsets, and consumers that write their results exactly once."""

from __future__ import annotations

import asyncio

from cute_logger.client import TxAppend

from ..compare import View, reader
from ..model import Content, Partition, expect, require, rows_of
from ..run import SUBSCRIBERS, Run, operation


async def ending_in_a_marker(run: Run) -> Partition:
    """Choose a partition without `retention.ms`, and append a marker where readers can stop."""
    partition = await run.partition(lambda each: each.retention("ms") < 0)
    await run.append(partition, [Content(b"marker %d" % len(run.steps), b"end")])
    return partition


def workers_of(partition: Partition) -> str:
    """Return a group that keeps to the partition, so that its jobs wait for no other one."""
    return f"workers-{partition.number}" if partition.number else "workers"


@operation(is_retried=True)
async def commit_offset(run: Run) -> None:
    partition = await run.partition()
    offset = run.random.randint(0, partition.end)
    await run.log.commit_offset("billing", run.model.name_of(partition), offset)
    partition.offsets["billing"] = offset


@operation(weight=2, is_retried=True)
async def consume(run: Run) -> None:
    """Consume from the group's offset to the end, writing some results in the same transactions."""
    source = await ending_in_a_marker(run)
    name = run.model.name_of(source)
    target = await run.partition(lambda each: each is not source)
    start, found = source.offsets.get("billing", 0), []
    async with run.log.consume(name, group="billing", on_gap="skip") as consumer:
        async for record in consumer:
            found.append(record)
            if record.offset == source.end - 1 or record.offset % 16 == 0:
                results = run.some(target)[:2]
                appends = [TxAppend(run.model.name_of(target), [each.record() for each in results])]
                run.model.acknowledge(
                    target, results, (await consumer.transact(appends)).appends[0]
                )
            if record.offset == source.end - 1:
                break
    source.check_kept(f"consumer of {source.name} from {start}", rows_of(found), start)
    source.offsets["billing"] = source.end


@operation(is_retried=True)
async def consume_batches(run: Run) -> None:
    """Start a group at the end, or resume it, and take batches until the stream is empty."""
    source = await run.partition(lambda each: each.retention("ms") < 0)
    name = run.model.name_of(source)
    options = {"group": "loader", "on_gap": "skip", "start": "latest", "until_empty": True}
    for _ in range(2):
        start, found = source.offsets.get("loader", source.end), []
        size = run.random.choice([1, 7, 500])
        async with run.log.consume(name, **options) as consumer:
            while batch := await consumer.batch(size):
                require(len(batch) <= size, f"a batch has {len(batch)} records, not {size}")
                found += batch
        source.check_kept(f"batches of {source.name} from {start}", rows_of(found), start)
        source.offsets["loader"] = found[-1].offset + 1 if found else start
        await run.append(source, run.some(source))


@operation(weight=0.5)
async def consume_after_a_deletion(run: Run) -> None:
    """A group that has read a key gets its tombstone, although that has expired meanwhile."""
    topic = f"table-{len(run.steps)}"
    await run.create(
        topic, {"cleanup.policy": "compact", "delete.retention.ms": 0, "segment.ms": 0}
    )
    source = run.model.topic(topic)[0]

    async def catch_up() -> dict[bytes | None, bytes | None]:
        name = run.model.name_of(source)
        async with run.log.consume(name, group="table", until_empty=True) as consumer:
            return {record.key: record.value async for record in consumer}

    await run.append(source, [Content(b"deleted", b"value")])
    expect("the table", await catch_up(), {b"deleted": b"value"})
    await run.append(source, [Content(b"deleted", None)])
    for _ in range(5):  # each may cause a pass
        await run.append(source, [Content(b"other", b"value")])
        await asyncio.sleep(0.2)
    expect("the changes", await catch_up(), {b"deleted": None, b"other": b"value"})
    source.offsets["table"] = source.end


@reader
async def committed_offsets(view: View) -> None:
    found = {
        (group.name, position.stream): position.offset
        for group in await view.log.groups()
        for position in group.streams
        # Their operations check where they resume.
        if group.name != "projection" and not group.name.startswith("workers")
        if group.name not in view.run.model.pattern_groups
    }
    expected = {
        (group, view.run.model.name_of(partition)): offset
        for partition in view.kept
        for group, offset in partition.offsets.items()
    }
    for partition in view.kept:
        # The model does not know whether a Kafka group subscribed when keys began to be routed.
        start = SUBSCRIBERS, view.run.model.name_of(partition)
        if found.get(start) == 0 and len(view.run.model.topic(partition.topic)) > 1:
            expected.setdefault(start, 0)
    expect("committed offsets", sorted(found.items()), sorted(expected.items()))
