"""Dead letters: resending all never repeats one, and every node counts exactly the open ones."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

from cute_logger.client import InvalidRequest

from ..compare import View, reader
from ..model import Content, Difference, Partition, expect, rows_of
from ..run import Run, eventually, operation

JOBS = 12
WINDOW_MS = 1


@operation(weight=0.5)
async def resend_dead_letters(run: Run) -> None:
    """Resend after each of two incidents, from several callers; the second time in a failover."""
    name = f"failing-{len(run.model.history)}"
    await run.create(name, {"segment.bytes": 16_384, "dedupe.window.ms": WINDOW_MS})
    await run.create(f"{name}-letters", {"segment.bytes": 16_384})
    queue, dead = run.model.partitions[-2:]
    dead.marks = {}
    for kills_leader in (False, True):
        await _reject_new_jobs(run, queue, dead)
        unmarked = [offset for offset in range(dead.end) if offset not in dead.marks]
        dismissed = unmarked.pop(run.random.randrange(len(unmarked)))
        expect("dismissed", await run.log.dismiss(dead.name, dismissed), [dismissed])
        *resent, until = unmarked
        await _expect_refusal_beside_another_group(run, queue, dead, until)
        await _resend_concurrently(run, dead, until, kills_leader=kills_leader)
        expected = [dead.entries[offset].row.value for offset in resent]
        expect("resent jobs", await adopt_new_records(run, queue), expected)
        dead.marks |= dict.fromkeys(resent, "resent") | {dismissed: "dismissed"}
    # Other operations rely on idempotency keys.
    await run.log.alter_stream(name, {"dedupe.window.ms": "1d"})
    del queue.config["dedupe.window.ms"]


async def _reject_new_jobs(run: Run, queue: Partition, dead: Partition) -> None:
    first = queue.end
    values = [b"job %d" % offset for offset in range(first, first + JOBS)]
    await run.append(queue, [Content(value, value) for value in values])
    options = {"attempts": 3, "dead_letters": dead.name, "until_empty": True}
    async with run.log.work(queue.name, group="workers", **options) as worker:
        async for job in worker:
            async with job:
                queue.done.add(job.record.offset)
                if job.record.offset >= first:
                    job.reject("never")
    expect("rejected jobs", sorted(await adopt_new_records(run, dead)), sorted(values))


async def _expect_refusal_beside_another_group(
    run: Run, queue: Partition, dead: Partition, offset: int
) -> None:
    await run.log.commit_offset("bystanders", queue.name, 0)
    with suppress(InvalidRequest):
        await run.log.resend(dead.name, offset)
        raise Difference(f"a resend reached another group of {queue.name}")
    await run.log.delete_group("bystanders")


async def _resend_concurrently(
    run: Run, dead: Partition, until: int, *, kills_leader: bool
) -> None:
    leader = await run.leader()
    await run.read_metrics(leader)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(3):
            tasks.create_task(run.log.resend_all(dead.name, until=until, all_groups=True))
            await asyncio.sleep(run.random.uniform(0, 0.02))
        if kills_leader:
            run.kill(leader)
    if kills_leader:
        run.cluster.start(leader)
        await run.leader()


async def adopt_new_records(run: Run, partition: Partition) -> list[bytes]:
    """Add the records that the cluster has written to the model, and return their values."""
    rows = rows_of(await run.log.read(partition.name, partition.end, consistency="linearizable"))
    run.model.write((partition, Content(*row[1:])) for row in rows)
    return [row.value for row in rows]


@reader
async def list_and_count_dead_letters(view: View) -> None:
    known = [partition for partition in view.kept if partition.marks is not None]
    for partition in known:
        rows = [each.row for each in view.kept[partition] if "cute-stream" in dict(each.row.pairs)]
        states = [(row.offset, partition.marks.get(row.offset, "open")) for row in rows]
        for wanted in ("all", "open"):
            listed = await view.log.dead_letters(partition.name, state=wanted)
            expect(
                f"{wanted} dead letters of {partition.name}",
                [(letter.offset, letter.state) for letter in listed],
                [each for each in states if wanted in ("all", each[1])],
            )

    async def check_gauge() -> None:  # against new lists, since retention goes on
        count = sum([len(await view.log.dead_letters(partition.name)) for partition in known])
        async with view.run.http.get(f"{view.url}/metrics") as response:
            gauge = re.search(r"^cute_dead_letters_open (.*)", await response.text(), re.MULTILINE)
        expect("cute_dead_letters_open", float(gauge[1]), count)

    await eventually(check_gauge)
