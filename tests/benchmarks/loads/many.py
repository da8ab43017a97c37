"""Many connections, each with one small append under way, by each of the three protocols."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import time
from asyncio import StreamReader
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from benchmarks.tools.calls import latencies
from benchmarks.tools.processes import cpu_s_of, rss_mib_of
from benchmarks.tools.systems import CuteSystem, cute_cluster, metrics_of
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.node.kafka.protocol.envelope import bytes_of
from support.door import PREAMBLE, append, batch
from support.kafka import BY_NAME, of
from support.kafka import batch as kafka_batch

VALUE = os.urandom(1000)
WARM_UP_S = 0.5


class Door(NamedTuple):
    greeting: bytes
    request: bytes
    answer: Callable[[StreamReader], Awaitable[bool]]
    """Reads one; returns whether it is a receipt."""


async def _frame(reader: StreamReader) -> bool:
    size = int.from_bytes(await reader.readexactly(4), "little")
    return (await reader.readexactly(size))[4] in (1, 3)  # the greeting's answer, or a receipt


async def _response(reader: StreamReader) -> bool:
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"Content-Length: (\d+)", head)
    assert length is not None
    await reader.readexactly(int(length[1]))
    return head.startswith(b"HTTP/1.1 200")


async def _kafka(reader: StreamReader) -> bool:
    size = int.from_bytes(await reader.readexactly(4), "big")
    return len(await reader.readexactly(size)) > 0


def _doors() -> dict[str, Door]:
    body = batch(VALUE)
    head = (
        "POST /v1/streams/orders/records HTTP/1.1\r\nHost: localhost\r\n"
        f"Content-Type: application/vnd.cute.batch\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    produce, topics = BY_NAME["Produce"], of("orders", records=[kafka_batch(VALUE)])
    fields = {"acks": -1, "timeout_ms": 30_000, "topics": topics}
    asked = b"".join(bytes_of(produce, produce.newest, "many", fields))
    return {
        "frames": Door(PREAMBLE, append(1, body), _frame),
        "HTTP": Door(b"", head.encode() + body, _response),
        "Kafka": Door(b"", asked, _kafka),
    }


async def many(
    trial: Trial, rounds: int = 3, seconds: float = 2.0, connections: str = "1,32,256"
) -> None:
    """Each connection appends 1 KB again once it has the answer.

    Raft entries, the leader's fsyncs, its packets to the others and all nodes' processor time are
    for one append: they say what appends share.
    """
    async with cute_cluster(trial.folder) as cluster:
        async with AsyncClient(cluster.servers) as log:
            await log.create_stream("orders")
        for count in rounds * connections.split(","):
            for name, door in _doors().items():
                trial.note(f"{name}, {count}", await _measure(cluster, door, int(count), seconds))
        trial.note("memory of the three nodes afterwards, MiB", rss_mib_of(cluster.pids))


async def _measure(
    cluster: CuteSystem, door: Door, connections: int, seconds: float
) -> dict[str, float]:
    leader = await cluster.leader()
    port, taken = leader.place.http_port, list[float]()
    ends = [await asyncio.open_connection("127.0.0.1", port) for _ in range(connections)]
    begin = time.monotonic() + WARM_UP_S

    async def work(reader: StreamReader, writer: asyncio.StreamWriter) -> None:
        if door.greeting:
            writer.write(door.greeting)
            await door.answer(reader)
        while (sent_at := time.monotonic()) < begin + seconds:
            writer.write(door.request)
            assert await door.answer(reader)
            if sent_at >= begin:
                taken.append(time.monotonic() - sent_at)
        writer.close()

    async def look(at: float) -> dict[str, float]:
        await asyncio.sleep(at - time.monotonic())
        metrics = await metrics_of(leader)
        ports = [each.place.raft_port for each in cluster.nodes.values()]
        return {
            "entries": metrics["cute_commit_index"],
            "fsyncs": metrics["cute_wal_fsync_seconds_count"],
            "packets": _packets(leader.process.pid, ports),
            "nodes' CPU µs": cpu_s_of(cluster.pids) * 1e6,
        }

    working = (work(*end) for end in ends)
    before, after, *_ = await asyncio.gather(look(begin), look(begin + seconds), *working)
    shared = {name: (after[name] - before[name]) / len(taken) for name in after}
    return {"appends/s": len(taken) / seconds} | latencies(taken) | shared


def _packets(pid: int, ports: list[int]) -> float:
    """Return how many packets with data a process has sent to these ports since it connected."""
    asked = " or ".join(f"dport = :{port} or sport = :{port}" for port in ports)
    told = subprocess.run(
        ["ss", "--tcp", "--info", "--processes", "--oneline", "--no-header", asked],
        check=True, capture_output=True, text=True,
    ).stdout  # fmt: skip
    mine = [line for line in told.splitlines() if f"pid={pid}," in line]
    return sum(int(n) for line in mine for n in re.findall(r"data_segs_out:(\d+)", line))
