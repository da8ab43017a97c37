"""The cost of compacting a table whose keys exceed the memory of a pass."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Mapping
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from benchmarks.tools.calls import paced, probe
from benchmarks.tools.processes import MIB, anonymous_mib, cpu_s, read_text
from benchmarks.tools.systems import CuteSystem, cute_cluster, metrics_of
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record
from cute_logger.commands.local_cluster import NodeProcess

STREAM = "rows"
DEADLINE_S = 4 * 3600
SAMPLE_S = 0.1
SCRAPE_S = 0.5
SCATTER = 1_000_003
"""A prime, whose multiples visit the rows in scattered order."""
LAST = Record(b"closes the last segment", key=b"end")


class Usage(NamedTuple):
    """A process's totals. Bytes are those of `read` and `write` calls, so the page cache counts."""

    cpu_s: float
    read_bytes: int
    written_bytes: int

    @classmethod
    def of(cls, pid: int) -> Usage:
        counters = dict(line.split(": ") for line in read_text(f"/proc/{pid}/io").splitlines())
        return cls(cpu_s(pid), int(counters["rchar"]), int(counters["wchar"]))


async def many_keys(
    trial: Trial,
    keys: int = 4_000_000,
    kill: int = 0,
    pace: str = "32MiB",
    rate: float = 100.0,
    quiet_s: int = 10,
) -> None:
    """Compact a table on three nodes, after every second row was updated in scattered order.

    Appends of 1 KB run at a fixed rate meanwhile. A node's CPU time and bytes include them and the
    temporary files. With `kill=1`, the leader is killed and restarted once it has temporary files,
    or after a quarter of the removals, and no costs are reported. Fails unless each node ends with
    exactly the newest records.
    """
    if keys % 2 or keys % SCATTER == 0:
        raise SystemExit(f"--keys: expected an even number not divisible by {SCATTER}, got {keys}")
    os.environ.update(
        CUTE_COMPACTION_BYTES_PER_S=pace, CUTE_COMPACTION_PERIOD="500ms", CUTE_SCRUB_BYTES_PER_S="0"
    )
    async with (
        cute_cluster(trial.folder) as cluster,
        AsyncClient(cluster.servers, timeout=300) as log,
        asyncio.timeout(DEADLINE_S),
    ):
        await _load(log, keys)
        trial.note("the stream, MiB", (await log.stream(STREAM)).bytes / MIB)
        if kill:
            await _start_compaction(log)
            await _kill_leader_in_a_pass(trial, cluster, keys)
            await _until_compacted(cluster, keys)
        else:
            async with paced(trial, {"appends": (await probe(log), rate)}, quiet_s):
                await _measure_compaction(trial, cluster, log, keys)
        for name, node in cluster.nodes.items():
            trial.expect(await _has_newest_records(node, keys), f"{name} has the wrong records")
            trial.expect(not _has_sort_files(node), f"{name} still has temporary files")


def _row(keys: int, offset: int) -> Record:
    """Return the record at an offset: first all rows, then the updates of the even ones."""
    number = offset if offset < keys else 2 * (offset - keys) * SCATTER % keys
    value = (offset * 0x9E3779B97F4A7C15 + 1) ** 5 % (1 << 320)  # does not compress
    return Record(value.to_bytes(40), key=b"customer-%09d" % number)


async def _load(log: AsyncClient, keys: int) -> None:
    await log.create_stream(STREAM, {"segment.bytes": "4MiB"})
    offsets = iter(range(keys + keys // 2))
    while batch := [_row(keys, offset) for offset in islice(offsets, 10_000)]:
        await log.produce(STREAM, batch)
    await log.alter_stream(STREAM, {"segment.ms": 1000})
    await asyncio.sleep(2)
    await log.produce(STREAM, [LAST])


async def _start_compaction(log: AsyncClient) -> None:
    changes = {"cleanup.policy": "compact", "segment.ms": -1, "min.cleanable.dirty.ratio": "0"}
    await log.alter_stream(STREAM, changes)


async def _measure_compaction(
    trial: Trial, cluster: CuteSystem, log: AsyncClient, keys: int
) -> None:
    leader = await cluster.leader()
    followers = [node for node in cluster.nodes.values() if node is not leader]
    roles = ["the leader", "a follower", "the other follower"]
    pids = {role: node.process.pid for role, node in zip(roles, [leader, *followers], strict=True)}
    before = {role: Usage.of(pid) for role, pid in pids.items()}
    idle_mib = {role: anonymous_mib(pid) for role, pid in pids.items()}
    peak_mib = idle_mib.copy()
    began = asyncio.get_running_loop().time()
    await _start_compaction(log)
    compaction = asyncio.create_task(_until_compacted(cluster, keys))
    while not compaction.done():
        for role, pid in pids.items():
            peak_mib[role] = max(peak_mib[role], anonymous_mib(pid))
        await asyncio.sleep(SAMPLE_S)
    await compaction
    trial.note("compaction, s", asyncio.get_running_loop().time() - began)
    for role, pid in pids.items():
        after = Usage.of(pid)
        costs = {
            "CPU s": after.cpu_s - before[role].cpu_s,
            "MiB read": (after.read_bytes - before[role].read_bytes) / MIB,
            "MiB written": (after.written_bytes - before[role].written_bytes) / MIB,
            "peak MiB": peak_mib[role],
            "added MiB": peak_mib[role] - idle_mib[role],
        }
        trial.note(role, costs)
    trial.expect(await cluster.leader() is leader, "the leader changed")


def _has_sort_files(node: NodeProcess) -> bool:
    return Path(node.place.data, "indexes/compaction.runs").exists()


async def _kill_leader_in_a_pass(trial: Trial, cluster: CuteSystem, keys: int) -> None:
    leader = await cluster.leader()
    while not _has_sort_files(leader):
        if (await metrics_of(leader))["cute_compaction_removed_records_total"] >= keys // 8:
            break
        await asyncio.sleep(SAMPLE_S)
    await cluster.kill(leader)
    trial.note("the killed leader had temporary files", float(_has_sort_files(leader)))
    await cluster.heal()


async def _until_compacted(cluster: CuteSystem, keys: int) -> None:
    """Wait until a node has removed all replaced records, and the others have followed."""
    for node in cycle(cluster.nodes.values()):
        await asyncio.sleep(SCRAPE_S)
        metrics = await metrics_of(node)
        if metrics["cute_compaction_removed_records_total"] >= keys // 2:
            break
    index = metrics["cute_applied_index"]
    for node in cluster.nodes.values():
        while not _is_idle(await metrics_of(node), index):
            await asyncio.sleep(SCRAPE_S)


def _is_idle(metrics: Mapping[str, float], index: float) -> bool:
    is_compacting = metrics["cute_compaction_passes"] or metrics["cute_compaction_waiting_runs"]
    return metrics["cute_applied_index"] >= index and not is_compacting


def _newest_records(keys: int) -> Iterator[tuple[int, Record]]:
    end = keys + keys // 2
    for offsets in range(1, keys, 2), range(keys, end):
        yield from ((offset, _row(keys, offset)) for offset in offsets)
    yield end, LAST


async def _has_newest_records(node: NodeProcess, keys: int) -> bool:
    expected = _newest_records(keys)
    async with AsyncClient([node.place.http], timeout=300) as log:
        async for record in log.read_iter(STREAM, consistency="local"):
            offset, row = next(expected, (-1, LAST))
            if (record.offset, record.key, record.value) != (offset, row.key, row.value):
                return False
    return next(expected, None) is None
