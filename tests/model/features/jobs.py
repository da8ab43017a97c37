"""Job queues: each job must be done once, in order within its key, and never before it is due."""

from __future__ import annotations

import asyncio
import time

from cute_logger.client import TxAppend

from ..model import Content, Partition, Row, expect, require, rows_of
from ..run import Run, eventually, operation
from .groups import ending_in_a_marker, workers_of

NOT_BEFORE = "cute-not-before"
YEAR_MS = 365 * 86_400_000


def _is_delayed(row: Row) -> bool:
    return int(dict(row.pairs).get(NOT_BEFORE, 0)) > time.time() * 1000 + YEAR_MS / 2


@operation(is_retried=True)
async def delay_job(run: Run) -> None:
    """Append a job that is due in a moment, or in a year, under a key of its own."""
    partition = await run.partition(lambda each: each.retention("ms") < 0)
    name = run.model.name_of(partition)
    key, delay_ms = b"due %d" % len(run.steps), run.random.choice([200, YEAR_MS])
    earliest = time.time() * 1000 + delay_ms
    receipt = await run.log.produce(name, b"", key=key, delay=delay_ms / 1000)
    (record,) = await run.log.read(name, receipt.first_offset, limit=1)
    due = record.headers[NOT_BEFORE]
    require(int(due) >= earliest, f"a delay of {delay_ms} ms ends at {due}, before {earliest}")
    run.model.acknowledge(partition, [Content(key, b"", ((NOT_BEFORE, due),))], receipt)


@operation(weight=2, is_retried=True)
async def work(run: Run) -> None:
    """Process all due jobs; either one becomes a dead letter, or the last writes results."""
    queue = await ending_in_a_marker(run)
    name = run.model.name_of(queue)
    target = await run.partition(
        lambda each: each.topic != queue.topic and not each.compacts and each.retention("ms") < 0
    )
    target_name = run.model.name_of(target)
    queue.allow_removals()
    entries = filter(queue.is_certain, queue.entries)
    waiting = {each.row.offset for each in entries if not _is_delayed(each.row)} - queue.done
    failing = run.random.choice([None, *sorted(waiting)[:-1]])
    options = {"attempts": 1, "dead_letters": target_name, "on_gap": "skip"}
    target.marks = target.marks or {}
    results, receipt, last_of_key = run.some(target)[:2], None, {}
    async with run.log.work(name, group=workers_of(queue), **options) as worker:
        async for job in worker:
            (row,) = rows_of([job.record])
            _check_job(queue, row, last_of_key)
            async with job:
                if row.offset == failing:
                    raise ValueError("this job fails \ud83d")
                if row.offset == queue.end - 1 and failing is None:
                    appends = [TxAppend(target_name, [each.record() for each in results])]
                    (receipt,) = (await worker.transact(job, appends)).appends
            waiting.discard(row.offset)
            if not waiting:
                break
    if receipt is not None:
        run.model.acknowledge(target, results, receipt)
    if failing is not None:
        await _adopt_dead_letter(run, queue.entries[failing].row, target)
    async with run.log.work(
        name, group=workers_of(queue), until_empty=True, on_gap="skip"
    ) as worker:
        async for job in worker:  # only jobs that the model allows to have been removed
            async with job:
                pass
            _check_job(queue, *rows_of([job.record]), last_of_key)
    if not any(_is_delayed(each.row) for each in queue.entries):
        await run.log.wait_for_jobs(name, workers_of(queue))


@operation(is_retried=True)
async def append_for_waiting_worker(run: Run) -> None:
    """Append jobs while a worker is waiting, so that each is assigned in its own append's entry."""
    queue = await ending_in_a_marker(run)
    name = run.model.name_of(queue)
    queue.allow_removals()
    last_of_key: dict = {}
    async with run.log.work(name, group=workers_of(queue), on_gap="skip") as worker:

        async def work_until(offset: int) -> None:
            due = {each.row.offset for each in queue.entries[:offset] if queue.is_certain(each)}
            due = {each for each in due - queue.done if not _is_delayed(queue.entries[each].row)}
            while due:
                async with await anext(worker) as job:
                    _check_job(queue, *rows_of([job.record]), last_of_key)
                    due.discard(job.record.offset)

        for number in range(3):
            await work_until(queue.end)
            await asyncio.sleep(0.05)  # the worker reports, and waits for the next job
            key = b"awaited %d %d" % (len(run.steps), number)
            await run.append(queue, [*run.some(queue)[:3], Content(key, b"job")])
        await work_until(queue.end)


@operation()
async def rerun_beside_another_queue(run: Run) -> None:
    """Lose the response with a job; its only attempt then awaits a worker of the same process."""
    queue = await ending_in_a_marker(run)
    name = run.model.name_of(queue)
    groups = [f"{kind}-{len(run.steps)}" for kind in ("rerun", "beside")]
    letters = await run.partition(lambda each: each.topic != queue.topic)
    letters.marks = letters.marks or {}
    for group in groups:
        await run.log.commit_offset(group, name, queue.end - 1)
    exchange = run.log.work(name, group=groups[0], ttl=0.001)._exchange
    while not (await exchange.send_reports([], take=1, is_ahead=True, wait_s=1)).jobs:
        pass
    async with (
        run.log.work(name, group=groups[0], attempts=1, dead_letters=letters.name) as first,
        run.log.work(name, group=groups[1]) as second,
        await anext(first) as rerun,
        await anext(second) as beside,
    ):
        pass
    expect("a rerun", rows_of([rerun.record, beside.record]), [queue.entries[-1].row] * 2)
    expect("attempt of a rerun", (rerun.is_suspect, rerun.attempt), (True, 1))
    for group in groups:
        expect(f"offset of {group}", await run.log.committed_offset(group, name), queue.end)
        await run.log.delete_group(group)


def _check_job(queue: Partition, row: Row, last_of_key: dict) -> None:
    what = f"job {row.offset} of {queue.name}"
    expect(what, row, queue.entries[row.offset].row)
    require(row.offset not in queue.done, f"{what} was handed out after it was done")
    early_ms = int(dict(row.pairs).get(NOT_BEFORE, 0)) - time.time() * 1000
    require(early_ms <= 0, f"{what} was handed out {early_ms} ms early")
    if row.key is not None:
        require(last_of_key.get(row.key, -1) < row.offset, f"{what} was overtaken in its key")
        last_of_key[row.key] = row.offset
    queue.done.add(row.offset)


async def _adopt_dead_letter(run: Run, job: Row, target: Partition) -> None:
    """Check the dead letter, which the cluster wrote, and add it to the model."""

    async def arrived() -> None:
        name = run.model.name_of(target)
        page = await run.log.read_page(name, target.end, consistency="linearizable")
        expect(f"dead letters in {target.name}", len(page.records), 1)
        letters.extend(rows_of(page.records))

    letters: list[Row] = []
    await eventually(arrived)
    (letter,) = letters
    got = (letter.key, letter.value, dict(letter.pairs)["cute-offset"])
    expect("dead letter", got, (job.key, job.value, str(job.offset)))
    own = [[pair for pair in row.pairs if not pair[0].startswith("cute-")] for row in (letter, job)]
    expect("headers of a dead letter", *own)
    run.model.write([(target, Content(*letter[1:]))])
    run.counts["dead letters"] += 1
