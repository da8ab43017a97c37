"""Groups on all partitions of a topic: a worker continues where a consumer has stopped."""

from __future__ import annotations

from cute_logger.client import LeaseLost, Record, TxAppend

from ..model import Content, Difference, Partition, expect, rows_of
from ..run import Run, eventually, operation


@operation(is_retried=True)
async def consume_and_work_on_all_partitions(run: Run) -> None:
    def fits(partition: Partition) -> bool:
        return partition.number > 0 and partition.retention("ms") < 0

    if not any(map(fits, run.model.partitions)):
        await run.create(f"plain-{len(run.model.history)}", {"segment.bytes": 16_384}, 3)
    topic = (await run.partition(fits)).topic
    target = await run.partition(lambda each: each.topic != topic)
    group, found = f"whole-{len(run.steps)}", list[Record]()
    options = {"group": group, "partition": "all", "on_gap": "skip", "until_empty": True}

    async def append_to_each(label: bytes) -> None:
        for partition in run.model.topic(topic):
            await run.append(partition, [Content(b"%s %d" % (label, len(run.steps)), b"end")])

    def check(what: str, starts: dict[str, int]) -> None:
        for partition in run.model.topic(topic):
            rows = rows_of(record for record in found if record.stream == partition.name)
            partition.check_kept(f"{what} of {partition.name}", rows, starts.get(partition.name, 0))
        found.clear()

    await append_to_each(b"consumed")
    async with run.log.consume(topic, **options) as consumer:
        while batch := await consumer.batch(run.random.choice([7, 500])):
            found += batch
            results = run.some(target)[:2]
            appends = [TxAppend(target.name, [each.record() for each in results])]
            run.model.acknowledge(target, results, (await consumer.transact(appends)).appends[0])
    check("consumer", {})
    expect("the consumer's is_exhausted", consumer.is_exhausted, True)
    ends = {partition.name: partition.end for partition in run.model.topic(topic)}
    await append_to_each(b"worked")
    async with run.log.work(topic, **options) as worker:
        async for job in worker:
            async with job:
                found.append(job.record)
    check("worker", ends)
    expect("the worker's is_exhausted", worker.is_exhausted, True)
    await run.log.wait_for_jobs(topic, group, partition="all")

    async def delete_group() -> None:
        try:
            await run.log.delete_group(group)
        except LeaseLost as refusal:  # the leader has not yet noticed the end of a long poll
            raise Difference(str(refusal)) from refusal

    await eventually(delete_group)
