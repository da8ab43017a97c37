"""Appends and reads of the Python client by a topic's name."""

from __future__ import annotations

from contextlib import aclosing, suppress

from cute_logger.client import ConditionFailed, MisplacedKey, PartitionRequired, TxAppend, Unchanged
from cute_logger.common.partitioners import PARTITIONERS, partition_of

from ..compare import View, reader
from ..contents import stamped
from ..model import Content, Difference, Partition, expect, rows_of
from ..run import Run, listed, operation
from .streams import delete


@operation(is_retried=True)
async def append_by_key(run: Run) -> None:
    """Append to a new topic in every way that routes, before and after it gets partitions."""
    topic, partitioner = f"routed-{len(run.steps)}", run.random.choice([None, *PARTITIONERS])
    config = {"segment.bytes": 16_384} | ({"partitioner": partitioner} if partitioner else {})
    await run.create(topic, config, run.random.choice([1, 2]))

    def home(content: Content) -> Partition:
        partitions = run.model.topic(topic)
        if content.key is None:
            return partitions[0]
        return partitions[partition_of(content.key, len(partitions), partitioner or "murmur2")]

    def some() -> list[Content]:
        return [stamped(run.random, each) for each in run.some(run.model.topic(topic)[0])]

    for count in None, 3:
        if count is not None:
            after = await run.applied_index()
            await run.log.alter_stream(topic, partitions=count)
            await run.note_added_partitions(topic, count, after)
        for number, content in enumerate(some()[:4]):
            key = run.random.choice([None, f"{topic}-{count}-{number}"])
            receipt = await run.log.produce(topic, content.record(), idempotency_key=key)
            run.model.acknowledge(home(content), [content], receipt)

        contents = some()
        done = await run.log.transact([TxAppend(topic, [each.record() for each in contents])])
        homes = sorted({*map(home, contents)}, key=lambda partition: partition.number)
        for partition, receipt in zip(homes, done.appends, strict=True):
            own = [each for each in contents if home(each) is partition]
            run.model.acknowledge(partition, own, receipt)

        contents = some()
        async with run.log.producer(topic, batch_records=4) as producer:
            sent = await producer.send_many(each.record() for each in contents)
        ends = {partition: partition.end for partition in run.model.topic(topic)}
        for content, offset in zip(contents, sent.result(), strict=True):
            expect("offset", offset, ends[home(content)])
            ends[home(content)] += 1
        run.model.write((home(each), each) for each in contents)

    taken, free = Content(b"taken", b"x"), Content(b"free", b"x")
    await run.append(run.random.choice(run.model.topic(topic)), [taken])
    with suppress(ConditionFailed):
        await run.log.produce(topic, free.record(), only_if=Unchanged(taken.key, -1))
        raise Difference("a condition overlooked a partition")
    with suppress(PartitionRequired):
        await run.log.produce(topic, free.record(), if_offset=home(free).end)
        raise Difference("a topic accepted an offset")
    receipt = await run.log.produce(topic, free.record(), only_if=Unchanged(free.key, -1))
    run.model.acknowledge(home(free), [free], receipt)
    unchanged = Unchanged(await run.log.get(topic, taken.key))
    receipt = await run.log.produce(topic, taken.record(), only_if=unchanged)
    run.model.acknowledge(home(taken), [taken], receipt)
    with suppress(ConditionFailed):
        await run.log.produce(topic, taken.record(), only_if=unchanged)
        raise Difference("a record counted as unchanged after a later one")
    if run.random.random() < 0.5:
        await delete(run, topic)


@operation(weight=0.5, is_retried=True)
async def misplace_a_key(run: Run) -> None:
    """A compacted topic that has routed a key refuses it elsewhere, until programs place keys."""
    topic = f"placed-{len(run.steps)}"
    await run.create(topic, {"segment.bytes": 16_384, "cleanup.policy": "compact"}, 3)
    content, partitions = Content(b"c%d" % run.random.randrange(9), b"x"), run.model.topic(topic)
    home = partitions[partition_of(content.key, 3)]
    other = run.random.choice([each for each in partitions if each is not home])
    run.model.acknowledge(home, [content], await run.log.produce(topic, content.record()))
    with suppress(MisplacedKey):
        await run.append(other, [content])
        raise Difference(f"{other.name} accepted a key of {home.name}")
    await run.log.alter_stream(topic, {"partitioner": "none"})
    await run.append(other, [content])
    await delete(run, topic)


@reader
async def whole_topics(view: View) -> None:
    """Read and tail each topic by its name: all its records come, in the order of their writes."""
    for first in (each for each in view.kept if each.in_topic and not each.number):
        partitions = {each.name: each for each in view.run.model.topic(first.topic)}
        order, step = view.random.choice([("asc", 1), ("desc", -1)])
        key = view.random.choice([None, *view.run.contents.keys[:2]])
        options = {"order": order, "key": key, "page_records": view.random.choice([7, 5_000])}
        records = (await listed(view.log.read_iter(first.topic, **options)))[::step]
        what = f"{first.topic}, key {key!r:.40} {order}"
        for name, partition in partitions.items():
            expected = [e.row for e in view.kept[partition] if key in (None, e.row.key)]
            expect(f"{what}: {name}", rows_of(r for r in records if r.stream == name), expected)
        writes = [partitions[each.stream].entries[each.offset].write for each in records]
        expect(f"{what}: order of writes", writes, sorted(writes))
        is_stable = not any(
            each.compacts or each.retention("ms") >= 0 for each in partitions.values()
        )
        if records and is_stable and all(e.may_start == e.start for e in partitions.values()):
            async with aclosing(view.log.tail(first.topic, key=key)) as tail:
                expect(f"tail of {what}", [await anext(tail) for _ in records], records)
