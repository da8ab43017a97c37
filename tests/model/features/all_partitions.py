"""Groups that pass a topic's name, and so cover all its partitions or are refused."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from time import time_ns

from cute_logger.client import LeaseLost, PartitionRequired, Record, TxAppend

from ..model import Content, Difference, Partition, expect, rows_of, short
from ..run import Run, eventually, operation
from .streams import delete


async def check_commit_order(run: Run, topic: str, found: list[Record]) -> None:
    """Compare the order of a consumer's records with the global order, which has its own checks."""
    places = [(record.stream, record.offset) for record in found]
    ordered = [(r.stream, r.offset) async for r in run.log.read_iter(topic)]
    common = {*places} & {*ordered}  # compaction and retention may have run in between
    expect(
        f"the order of the consumer of {topic}",
        [place for place in places if place in common],
        [place for place in ordered if place in common],
    )


def check_job_order(run: Run, topic: str, worked: list[Record]) -> None:
    """Check that each key's jobs have run in the order of their writes, in whichever partition."""
    partitions = {each.name: each for each in run.model.topic(topic)}
    writes = defaultdict[object, list[int]](list)
    for record in worked:
        partition = partitions[record.stream or f"{topic}@0"]
        scope = partition.name if partition.config.get("partitioner") == "none" else topic
        if record.key is not None:
            writes[scope, record.key].append(partition.entries[record.offset].write)
    for key, found in writes.items():
        expect(f"the order of the jobs of {short(key)}", found, sorted(found))


@operation(is_retried=True)
async def consume_and_work_on_all_partitions(run: Run) -> None:
    """A worker continues where a consumer has stopped."""

    def fits(partition: Partition) -> bool:
        return partition.number > 0 and partition.retention("ms") < 0

    if not any(map(fits, run.model.partitions)):
        await run.create(f"plain-{len(run.model.history)}", {"segment.bytes": 16_384}, 3)
    topic = (await run.partition(fits)).topic
    target = await run.partition(lambda each: each.topic != topic)
    group, found = f"whole-{len(run.steps)}", list[Record]()
    options = {"group": group, "on_gap": "skip", "until_empty": True}

    async def append_to_each(label: bytes) -> None:
        for partition in run.model.topic(topic):
            await run.append(partition, [Content(b"%s %d" % (label, len(run.steps)), b"end")])

    def check(what: str, starts: dict[str, int]) -> None:
        for partition in run.model.topic(topic):
            name = run.model.name_of(partition)
            rows = rows_of(record for record in found if record.stream == name)
            partition.check_kept(f"{what} of {partition.name}", rows, starts.get(partition.name, 0))
        found.clear()

    await append_to_each(b"consumed")
    async with run.log.consume(topic, **options) as consumer:
        while batch := await consumer.batch(run.random.choice([7, 500])):
            found += batch
            results = run.some(target)[:2]
            appends = [TxAppend(run.model.name_of(target), [each.record() for each in results])]
            run.model.acknowledge(target, results, (await consumer.transact(appends)).appends[0])
    await check_commit_order(run, topic, found)
    check("consumer", {})
    expect("the consumer's is_exhausted", consumer.is_exhausted, True)
    ends = {partition.name: partition.end for partition in run.model.topic(topic)}
    await append_to_each(b"worked")
    async with run.log.work(topic, **options) as worker:
        async for job in worker:
            async with job:
                found.append(job.record)
    check_job_order(run, topic, found)
    check("worker", ends)
    expect("the worker's is_exhausted", worker.is_exhausted, True)
    await run.log.wait_for_jobs(topic, group)

    async def delete_group() -> None:
        try:
            await run.log.delete_group(group)
        except LeaseLost as refusal:  # the leader has not yet noticed the end of a long poll
            raise Difference(str(refusal)) from refusal

    await eventually(delete_group)


@operation(weight=0.5)
async def start_a_group_at_a_time(run: Run) -> None:
    """The group gets the first record at or after the time, and then all, however old they are."""
    topic, config = f"timed-{len(run.model.history)}", {"segment.bytes": 16_384}
    await run.create(topic, config, run.random.randint(1, 3))
    base_ms = time_ns() // 1_000_000 - 1000
    times = [base_ms + run.random.randrange(10) for _ in range(8)]
    for number, ms in enumerate(times):
        partition = run.random.choice(run.model.topic(topic))
        await run.append(partition, [Content(b"key", b"%d" % number, timestamp=ms)])
    since = run.random.choice(times)
    first = next(number for number, ms in enumerate(times) if ms >= since)
    async with run.log.consume(topic, group=topic, start=since, until_empty=True) as consumer:
        found = [int(record.value) async for record in consumer]
    expect(f"the consumer of {topic} from a time", found, [*range(first, len(times))])
    await delete(run, topic)


@operation(weight=0.5)
async def follow_a_stream_into_a_topic(run: Run) -> None:
    """Add partitions under a consumer and a worker; a group of the first one alone is refused."""
    topic, config = f"growing-{len(run.model.history)}", {"segment.bytes": 16_384}
    await run.create(topic, config)
    (first,) = run.model.topic(topic)
    await run.append(first, run.some(first))
    async with (
        run.log.consume(topic, group=f"{topic}-consumer", until_empty=True) as consumer,
        run.log.work(topic, group=f"{topic}-worker", until_empty=True) as worker,
    ):
        consumed = [await anext(consumer)]
        async with await anext(worker) as job:
            worked = [job.record]
            count, after = run.random.randint(2, 4), await run.applied_index()
            await run.log.alter_stream(topic, partitions=count)
            run.model.add_partitions(topic, count, config, after)
            for partition in run.model.topic(topic)[::-1] * 2:
                await run.append(partition, [*run.some(partition), Content(b"moving", b"job")])
        consumed += [record async for record in consumer]
        async for job in worker:
            async with job:
                worked.append(job.record)
    check_job_order(run, topic, worked)
    for what, found in ("consumer", consumed), ("worker", worked):
        for partition in run.model.topic(topic):
            name = run.model.name_of(partition)
            own = [record for record in found if (record.stream or f"{topic}@0") == name]
            own.sort(key=lambda record: record.offset)  # a job can wait for another of its key
            partition.check_kept(f"{what} of {name}", rows_of(own), 0)

    await run.log.commit_offset(f"{topic}-first", f"{topic}@0", 0)
    with suppress(PartitionRequired):
        async with run.log.consume(topic, group=f"{topic}-first"):
            raise Difference(f"a group of {topic}@0 has entered the whole topic")
    await delete(run, topic)
