"""The memory and the speed of readers that catch up, and the latency of a tail."""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from random import Random

from benchmarks.tools.processes import anonymous_mib
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.commands.local_cluster import HOST, MAIN, NodeLayout, node_command, open_log
from support.delaying_proxy import DelayingProxy
from support.ports import free_ports

MEMORY_MIB_MAX = 128
ROUND_TRIP_S = 0.1
CUTE = "-c", "from cute_logger.commands.cli import command; command()"
CONSUMER = """
import sys, time
from cute_logger import Client
with Client(sys.argv[1]) as log, log.consume(sys.argv[2], group="g", partition="all") as records:
    for count, record in enumerate(records):
        if count < int(sys.argv[4]):
            time.sleep(0.01)  # lets the client fill its buffers
        sys.stdout.write("\\n")
        if count % 500 == 0 or count >= int(sys.argv[3]) - 1:
            sys.stdout.flush()
"""

_random = Random(1)


def event(number: int) -> Record:
    """Return a JSON event of about 110 bytes with a key and a header; zstd leaves a sixth."""
    user = _random.randrange(100_000)
    fields = {
        "action": _random.choice(["opened", "searched", "ordered"]),
        "customer": user,
        "path": f"/articles/{_random.randrange(5000)}",
        "time": 1_800_000_000_000 + 7 * number,
        "site": _random.choice(["eu", "us"]),
    }
    return Record(json.dumps(fields), f"customer-{user}", {"content-type": "application/json"})


def tiny(number: int) -> Record:
    return Record(b"%d" % (number % 10))


def large(number: int) -> Record:
    return Record(b"%9d" % number * 100_000)


async def fill(
    log: AsyncClient,
    topic: str,
    partitions: int,
    batch: list[Record],
    count: int,
    codec: str | None,
) -> int:
    """Append `batch` to the partitions in turn, until they have `count` records; return those."""
    await log.create_stream(topic, partitions=partitions)
    names = (await log.stream(topic)).partitions or [topic]
    rounds = max(1, count // (partitions * len(batch)))
    for name in rounds * [*names]:
        await log.produce(name, batch, compression=codec)
    return rounds * partitions * len(batch)


async def reader_memory(trial: Trial, records: int = 1_120_000, counts: str = "32,256") -> None:
    """Measure the peak memory of a consumer of all partitions, `cute tail` and `cute read`.

    Each reads a backlog that was compressed with zstd, in `counts` partitions: `records` JSON
    events in batches of 1,000, as many values of one byte in batches of 10,000, and a 2,000th as
    many values of 900 KB in batches of two. Limit: 128 MiB.
    """
    kinds: dict[str, tuple[Callable[[int], Record], int, int]] = {
        "events": (event, 1000, records),
        "tiny": (tiny, 10_000, records),
        "large": (large, 2, records // 2000),
    }
    async with cute_cluster(trial.folder, 1) as cluster, AsyncClient(cluster.servers) as log:
        server = cluster.servers[0]
        for partitions in map(int, counts.split(",")):
            for kind, (make, size, wanted) in kinds.items():
                topic = f"{kind}-{partitions}"
                count = await fill(
                    log, topic, partitions, [*map(make, range(size))], wanted, "zstd"
                )
                programs = {
                    "consumer": ("-c", CONSUMER, server, topic, str(count), "200"),
                    "cute tail": (*CUTE, "tail", topic, "--from", "0", "--server", server),
                    "cute read": (*CUTE, "read", topic, "--server", server),
                }
                peaks = {
                    f"{name}, MiB": await _peak_mib(each, count) for name, each in programs.items()
                }
                trial.note(f"{kind}, {partitions} partitions", peaks)
                trial.expect(max(peaks.values()) < MEMORY_MIB_MAX, f"{topic} needs too much memory")


async def _peak_mib(arguments: tuple[str, ...], lines: int) -> float:
    """Run Python until it has printed `lines`, and return its largest memory meanwhile."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdout=asyncio.subprocess.PIPE, limit=1 << 20
    )
    assert child.stdout is not None
    peak = 0.0

    async def watch() -> None:
        nonlocal peak
        with suppress(OSError, IndexError):  # it has exited
            while True:
                peak = max(peak, anonymous_mib(child.pid))
                await asyncio.sleep(0.01)

    watching = asyncio.create_task(watch())
    try:
        while lines > 0:
            if not (data := await child.stdout.read(1 << 20)):
                raise RuntimeError(f"{arguments[2:]} ended with {lines} lines missing")
            lines -= data.count(b"\n")
    finally:
        watching.cancel()
        with suppress(ProcessLookupError):
            child.kill()
        await child.communicate()
    return peak


async def reader_speed(trial: Trial, records: int = 320_000, samples: int = 1000) -> None:
    """Measure the rate at which a consumer catches up, and the latency of a tail.

    The backlog has `records` JSON events in batches of 1,000, in one partition and in 32. The
    latency is the median of `samples`, from the start of an append until a tail has its record.
    Then one of 128 partitions has half as many, and each reader is 100 ms away from its node.
    Compare builds with `--against`.
    """
    batch = [*map(event, range(1000))]
    async with cute_cluster(trial.folder, 1) as cluster, AsyncClient(cluster.servers) as log:
        for partitions in 1, 32:
            for codec in "zstd", None:
                topic = f"{codec or 'plain'}-{partitions}"
                count = await fill(log, topic, partitions, batch, records, codec)
                for until_empty in False, True:
                    row = f"{topic}, until_empty" if until_empty else topic
                    trial.note(row, await _catch_up(log, topic, partitions, count, until_empty))
        trial.note("tail", await _follow(log, samples))
    await _one_busy_partition(trial, max(2, records // 2000) * [batch])


async def _one_busy_partition(trial: Trial, batches: list[list[Record]]) -> None:
    count = sum(map(len, batches))
    async with _far_node(trial.folder / "far") as link, AsyncClient(link.url, timeout=60) as log:
        for number in 1, 127:  # a consumer subscribes only to the first 32
            topic = f"busy-{number}"
            busy = f"{topic}@{number}"
            link.round_trip_s = 0
            await log.create_stream(topic, partitions=128)
            for batch in batches:
                await log.transact([TxAppend(busy, batch)])
            link.round_trip_s = ROUND_TRIP_S
            server = "--server", link.url
            programs = {
                "tail of it alone": (*CUTE, "tail", busy, "--from", "0", *server),
                "consumer": ("-c", CONSUMER, link.url, topic, str(count), "0"),
                "cute tail": (*CUTE, "tail", topic, "--from", "0", *server),
                "cute read": (*CUTE, "read", topic, *server),
            }
            rates = {
                f"{name}, records/s": await _lines_per_s(each, count)
                for name, each in programs.items()
            }
            trial.note(f"only partition {number} of 128, at 100 ms", rates)


@asynccontextmanager
async def _far_node(folder: Path) -> AsyncIterator[DelayingProxy]:
    """Run one node, and yield the link through which all clients reach it."""
    place = NodeLayout("n1", *free_ports(2), str(folder))
    async with DelayingProxy((HOST, place.http_port)) as link:
        command = *node_command(MAIN, place, [place]), "--http-advertise", link.url
        with open_log(place) as output:
            node = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output)
        try:
            yield link
        finally:
            node.terminate()
            await node.wait()


async def _lines_per_s(arguments: tuple[str, ...], lines: int) -> float:
    """Run Python until it has printed `lines`, and return their rate from the first one on."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdout=asyncio.subprocess.PIPE, limit=1 << 20
    )
    assert child.stdout is not None
    try:
        await child.stdout.readline()
        began, left = time.perf_counter(), lines - 1
        while left > 0:
            if not (data := await child.stdout.read(1 << 20)):
                raise RuntimeError(f"{arguments[2:]} ended with {left} lines missing")
            left -= data.count(b"\n")
        return lines / (time.perf_counter() - began)
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.communicate()


async def _catch_up(
    log: AsyncClient, topic: str, partitions: int, count: int, until_empty: bool
) -> dict[str, float]:
    consumer = log.consume(
        topic,
        group=f"group-{until_empty}",
        until_empty=until_empty,
        partition="all" if partitions > 1 else None,
    )
    async with consumer:
        began, began_cpu_s = time.perf_counter(), time.process_time()
        for _ in range(count):
            await anext(consumer)
        return {
            "records/s": count / (time.perf_counter() - began),
            "client's CPU, µs a record": 1e6 * (time.process_time() - began_cpu_s) / count,
        }


async def _follow(log: AsyncClient, samples: int) -> dict[str, float]:
    await log.create_stream("live")
    durations, began_cpu_s = [], time.process_time()
    async with aclosing(log.tail("live")) as records:
        for _ in range(samples):
            began = time.perf_counter()
            appending = asyncio.create_task(log.produce("live", b"record"))
            await anext(records)
            durations.append(time.perf_counter() - began)
            await appending
    return {
        "latency, µs": 1e6 * statistics.median(durations),
        "client's CPU, µs a record": 1e6 * (time.process_time() - began_cpu_s) / samples,
    }
