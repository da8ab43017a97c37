"""The deletion of a key in all partitions, and the partitions that a group leaves unread."""

from __future__ import annotations

from zlib import crc32

from cute_logger.client import AsyncClient

from ..model import Content, expect
from ..run import Run, operation
from .changes import _cute
from .streams import delete


@operation(weight=0.5, is_retried=True)
async def delete_key_in_all_partitions(run: Run) -> None:
    """Write a key by librdkafka's hash and to any partition, and delete it wherever it is."""
    units = "ms", "bytes", "records"
    other = await run.partition(lambda each: all(each.retention(unit) < 0 for unit in units))
    partitions = run.model.topic(other.topic)
    key = f"scattered-{run.random.randrange(4)}".encode()
    hashed = partitions[crc32(key) % len(partitions)]
    for stream, options, value, targets in (
        (other.topic, ["--by-key", "--partitioner=crc32", "--value=on"], b"on", {hashed}),
        (other.name, ["--value=on"], b"on", {other}),
        (other.topic, ["--tombstone", "--all-partitions"], None, {hashed, other}),
    ):
        done = await _cute(run, "produce", stream, "--key", key.decode(), *options)
        expect(f"records of {options}", done["count"], len(targets))
        for partition in filter(targets.__contains__, partitions):
            info = await run.log.stream(partition.name, after=await run.applied_index())
            run.model.write([(partition, Content(key, value, ()))], timestamp=info.last_timestamp)


@operation(weight=0.5)
async def leave_partitions_unread(run: Run) -> None:
    """Check on a random node what a group leaves unread, while it takes up the partitions."""
    topic = f"unread-{len(run.model.history)}"  # a new one, since other groups can hide the report
    await run.create(topic, {}, partitions=3)
    first, *others = run.model.topic(topic)
    unread = [partition for partition in others if run.random.random() < 0.8]
    for partition in unread:
        await run.append(partition, run.some(partition))
    for count, partition in enumerate([first, *unread]):
        receipt = await run.log.commit_offset("partial", run.model.name_of(partition), 0)
        async with AsyncClient([run.cluster.url(run.node())]) as log:
            group = await log.group("partial", waits=True, after=receipt.index)
        expected = [each.name for each in unread[count:]]
        expect("unread partitions", group.streams[0].unread_partitions or [], expected)
    await delete(run, topic)
