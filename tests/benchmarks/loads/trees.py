"""Costs of btree indexes on one node: many small ones, and the build of a large one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from uuid import UUID

from benchmarks.tools.processes import anonymous_mib, cpu_s, read_text
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record, Unchanged
from cute_logger.client.api.backups import BackupCalls

IN_FLIGHT = 16
BATCH_RECORDS = 5_000
DEADLINE_S = 900
QUIET_S = 10
"""Time after which every deferred commit is due."""
MEMORY_MIB_MAX = 256
WRITTEN_BYTES_MAX = 130


async def many_indexes(trial: Trial, streams: int = 1_000, rounds: int = 5) -> None:
    """Append to each indexed stream with a condition, and look up keys in each.

    Each round appends once to each stream, and waits for the indexes. The appends' CPU time
    includes a final pause for deferred commits; with one round, no two appends share a commit.
    The node needs 24 open files for each tree to keep them all open. Limit: 256 MiB of memory.
    """
    names = [f"tenant-{number}" for number in range(streams)]
    async with (
        cute_cluster(trial.folder, 1) as cluster,
        AsyncClient(cluster.servers, timeout=300) as log,
    ):
        pid = cluster.pids[0]

        async def create(name: str) -> None:
            await log.create_stream(name)
            await log.produce(name, [Record(b"order", key=f"old-{n}") for n in range(20)])
            await log.create_index(name, "by-key", "key")

        async def append(key: str, name: str) -> None:
            await log.produce(name, b"order", key=key, only_if=Unchanged(key, since=-1))

        await _for_each(names, create)
        await _until_indexed(log, names)
        await _take_checkpoint(log)
        count = rounds * streams

        began_s = cpu_s(pid)
        for number in range(rounds):
            await _for_each(names, partial(append, f"new-{number}"))
            await _until_indexed(log, names[::-20])
        await asyncio.sleep(QUIET_S)
        await _until_writes_end(pid)
        trial.note("CPU time per conditional append, µs", 1e6 * (cpu_s(pid) - began_s) / count)
        await _take_checkpoint(log)

        began_s = cpu_s(pid)
        await _for_each(rounds * names, partial(log.get, key="old-7"))
        trial.note("CPU time per look-up, µs", 1e6 * (cpu_s(pid) - began_s) / count)
        memory_mib = anonymous_mib(pid)
        trial.note("anonymous memory, MiB", memory_mib)
        trial.expect(memory_mib <= MEMORY_MIB_MAX, f"the node takes {memory_mib:.0f} MiB")


async def index_build(trial: Trial, records: int = 3_000_000) -> None:
    """Build an index on keys that are random UUIDs. Limit: 130 bytes written for each."""
    random = Random(0)
    async with (
        cute_cluster(trial.folder, 1) as cluster,
        AsyncClient(cluster.servers, timeout=300) as log,
    ):
        pid = cluster.pids[0]
        await log.create_stream("orders")
        for start in range(0, records, BATCH_RECORDS):
            count = min(BATCH_RECORDS, records - start)
            keys = [str(UUID(int=random.getrandbits(128))) for _ in range(count)]
            await log.produce("orders", [Record(b"v", key=key) for key in keys])
        await _take_checkpoint(log)

        began_s = cpu_s(pid)
        bytes_before = _written_bytes(pid)
        peak_mib = 0.0
        await log.create_index("orders", "by-key", "key")
        async with asyncio.timeout(DEADLINE_S):
            while (await log.index("orders", "by-key")).state != "ready":
                peak_mib = max(peak_mib, anonymous_mib(pid))
                await asyncio.sleep(0.2)
        written = (_written_bytes(pid) - bytes_before) / records
        (tree,) = trial.folder.rglob("data.mdb")
        trial.note("CPU time per key, µs", 1e6 * (cpu_s(pid) - began_s) / records)
        trial.note("bytes written per key", written)
        trial.note("bytes in the tree per key", tree.stat().st_size / records)
        trial.note("highest anonymous memory, MiB", peak_mib)
        trial.expect(written <= WRITTEN_BYTES_MAX, f"the build wrote {written:.0f} bytes per key")
        found = await log.get("orders", keys[-1])
        trial.expect(found.offset == records - 1, "the last key has a wrong offset")


async def _for_each(names: Sequence[str], call: Callable[[str], Awaitable[object]]) -> None:
    for start in range(0, len(names), IN_FLIGHT):
        await asyncio.gather(*map(call, names[start : start + IN_FLIGHT]))


async def _until_indexed(log: AsyncClient, names: Sequence[str]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        for name in names:
            while (await log.index(name, "by-key")).coverage < 1:
                await asyncio.sleep(0.1)


async def _take_checkpoint(log: AsyncClient) -> None:
    """Finish the node's work on earlier appends, so that it is not measured."""
    async with BackupCalls(log).held_checkpoint():
        pass


async def _until_writes_end(pid: int) -> None:
    """Wait for a second in which the node writes less than a page."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            before = _written_bytes(pid)
            await asyncio.sleep(1)
            if _written_bytes(pid) - before < 4096:
                return


def _written_bytes(pid: int) -> int:
    return int(read_text(f"/proc/{pid}/io").partition("wchar:")[2].split()[0])
