"""Readers that stall until a node has no room for large responses."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, aclosing, suppress

import aiohttp

from cute_logger import AsyncClient
from cute_logger.testing.cluster import HOST
from support.departing import DepartingClient
from support.processes import http

from ..model import Difference, Partition, expect, rows_of
from ..run import DEADLINE_S, Run, operation
from .reads import rows
from .streams import delete

RECORDS = 40
VALUE_BYTES = 100_000
READERS_MAX = 300
"""More readers than the largest default room holds, even if the kernel takes most of a page."""
JOBS = 150
JOB_BYTES = 1_000
ELECTION_S = 5


@operation(weight=0.2)
async def stall_readers(run: Run) -> None:
    """Check that appends, small reads, jobs and backups pass, and that a tail then continues."""
    await run.create(f"stalled-{len(run.steps)}", {})
    partition = run.model.partitions[-1]
    large = [run.contents.filler(run.random, partition, VALUE_BYTES) for _ in range(RECORDS)]
    await run.append(partition, large)
    node = run.node()
    run.note(node)
    async with (
        AsyncClient(run.cluster.url(node), timeout=DEADLINE_S / 2) as log,
        aclosing(log.tail(partition.name, 0, after=await run.applied_index())) as tail,
        asyncio.TaskGroup() as tasks,
    ):
        with ExitStack() as stalled:
            await _fill_room(run, node, partition, stalled)
            await _check_note(run, node)
            first = tasks.create_task(anext(tail))
            small = [run.contents.filler(run.random, partition, 100)]
            receipt = await log.produce(partition.name, [each.record() for each in small])
            run.model.acknowledge(partition, small, receipt)
            found = await log.read(partition.name, RECORDS, consistency="linearizable")
            expect("a small read", rows_of(found), rows(partition.entries, RECORDS))
            await _work_on_small_jobs(run, node, partition)
            await _copy_checkpoint(run, node)
        found = [await first, *[await anext(tail) for _ in partition.entries[1:]]]
        expect("the records of the tail", rows_of(found), rows(partition.entries))
    await delete(run, partition.topic)


async def _fill_room(run: Run, node: str, partition: Partition, stalled: ExitStack) -> None:
    """Add readers that do not read their pages, until one is refused."""
    target = f"/v1/streams/{partition.name}/records?max_bytes={4 << 20}&consistency=linearizable"
    for _ in range(READERS_MAX):
        reader = DepartingClient()
        stalled.enter_context(reader.socket)
        await reader.connect((HOST, run.cluster.http[node]))
        await reader.send(f"GET {target} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        if (await reader.receive()).startswith(b"HTTP/1.1 429"):
            return
    raise Difference(f"expected {node} to refuse one of {READERS_MAX} stalled readers")


async def _work_on_small_jobs(run: Run, node: str, partition: Partition) -> None:
    """Take more jobs than a small response holds; each must come once, in its first attempt."""
    group, start = f"beside-{len(run.steps)}", partition.end
    await run.log.commit_offset(group, partition.name, start)
    jobs = [run.contents.filler(run.random, partition, JOB_BYTES) for _ in range(JOBS)]
    await run.append(partition, jobs)
    url = f"{run.cluster.url(node)}/v1/groups/{group}/streams/{partition.name}/jobs"
    work: dict[str, object] = {"take": JOBS, "wait_ms": 1_000, "ttl_ms": 600_000}
    found: list[tuple[int, int]] = []
    async with asyncio.timeout(DEADLINE_S):
        while len(found) < JOBS:
            taken = await _exchange_jobs(run, url, work)
            found += [(job["record"]["offset"], job["attempt"]) for job in taken["jobs"]]
            if offsets := [job["record"]["offset"] for job in taken["jobs"]]:
                work["done"] = [{"lease": taken["lease"], "offsets": offsets}]
    expect("small jobs", sorted(found), [(offset, 1) for offset in range(start, partition.end)])
    reported = await _exchange_jobs(run, url, work | {"take": 0})
    expect(f"the offset of {group}", reported["offset"], partition.end)
    await run.log.delete_group(group)


async def _exchange_jobs(run: Run, url: str, work: dict[str, object]) -> dict:
    """Send the request, and repeat it only if it was refused during a change of leader.

    A leader that is short of CPU time hands over, even though no fault was injected.
    """
    while True:
        term = (await run.log.cluster()).term
        status, body, _ = await http("POST", url, json=work)
        is_refused = status == 503 and body["side_effect"] == "none"
        if not (is_refused and await _term_ends(run, term)):
            expect(f"the status of a request for small jobs, {body.get('detail')}", status, 200)
            return body


async def _term_ends(run: Run, term: int) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(ELECTION_S):
            while (status := await run.log.cluster()).term == term or status.leader is None:
                await asyncio.sleep(0.1)
            return True
    return False


async def _copy_checkpoint(run: Run, node: str) -> None:
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=DEADLINE_S / 2)) as session,
        session.get(f"{run.cluster.url(node)}/v1/backup/checkpoint") as response,
    ):
        expect("a checkpoint", (response.status, bool(await response.read())), (200, True))


async def _check_note(run: Run, node: str) -> None:
    _, status, _ = await http("GET", f"{run.cluster.url(node)}/v1/cluster")
    expect("the slow readers", [*(status["slow_readers"] or {}).get("addresses", ())], [HOST])
