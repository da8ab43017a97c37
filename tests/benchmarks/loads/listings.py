"""Listings of a node at its limits, for many callers at once."""

from __future__ import annotations

import asyncio
import gc
import re
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from benchmarks.tools.trial import Trial
from cute_logger.node.config import NodeConfig
from cute_logger.node.event_loop import new_event_loop, stall_stats
from cute_logger.node.kafka.protocol.envelope import encode_request
from cute_logger.node.kafka.protocol.messages import MESSAGES
from cute_logger.node.node import replica_config
from cute_logger.node.requests.context import Context
from cute_logger.node.server import Server
from cute_logger.node.stream_settings import complete_stream_config
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime.gc_tuning import tune_collector
from cute_logger.replication.state.positions import Position
from support.ports import free_ports
from support.waiting import until

Address = tuple[str, int]


def listings(
    trial: Trial, streams: int = 50_000, positions: int = 500_000, callers: int = 40, only: str = ""
) -> None:
    """Send each listing from `callers` connections at once; only one reads its whole response.

    The node runs in this process, and its streams have no files. One group has a position in every
    stream, and each other group in one. Names have 128 random bits. Limits: 200 ms of CPU time for
    an iteration of the event loop, and 64 MiB. `only` is a regular expression for the rows.
    """
    tune_collector()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_run(trial, streams, positions, callers, only))


async def _run(trial: Trial, streams: int, positions: int, callers: int, only: str) -> None:
    http, raft = (("127.0.0.1", port) for port in free_ports(2))
    config = NodeConfig(
        id="n1",
        data=str(trial.folder / "n1"),
        cluster={"n1": raft},
        raft=raft,
        http=http,
        scrub_bytes_per_s=0,
    )
    context = Context(config)
    server = await Server.start(context)
    replica = context.replica = await Replica.start(replica_config(config, None))
    await until(lambda: replica.status.ready)
    await _request_together(http, _get("/metrics"), 1)  # loads its library
    names = await _fill(replica, streams, positions)
    for row, request in _requests(names):
        if re.search(only, row):
            await _measure(trial, row, http, request, callers)
    trial.expect(not replica._engine.stopped, "the node has failed")
    replica._engine.stop()
    await replica.stop()
    await server.close()


async def _fill(replica: Replica, streams: int, positions: int) -> list[str]:
    engine = replica._engine
    engine.recovered.stream_files.create = lambda stream_id: None
    engine.background.persistence.checkpoint = lambda then: then()  # it would miss the files
    random = Random(0)
    names = [f"chat-{random.getrandbits(128):036x}" for _ in range(streams)]
    config = complete_stream_config({})
    for first in range(0, streams, 100):
        step = names[first : first + 100]
        await asyncio.gather(
            *(replica.writes.create_stream(name, config, timeout_s=600) for name in step)
        )
    table = engine.machine.groups.position_table
    for name in names:
        table.put("archive", name, Position(0, 0))
    for number in range(positions - streams):
        table.put(f"reader-{random.getrandbits(128):032x}", names[number % 5], Position(0, 0))
    gc.freeze()
    await asyncio.sleep(1)
    return names


def _get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


def _requests(names: list[str]) -> Iterator[tuple[str, bytes]]:
    for path in (
        "/v1/cluster",
        "/metrics",
        "/v1/streams",
        "/v1/streams?streams=chat-0000ab*",
        "/v1/streams?limit=100",
        "/v1/indexes",
        "/v1/groups",
        "/v1/groups?limit=100",
        "/v1/groups?global_order=1",
        "/v1/groups/archive",
    ):
        yield f"GET {path}", _get(path)
    resources = [{"type": 2, "name": name, "settings": None} for name in names[:500]]
    for key, version, fields in (
        (3, 1, {"topics": None}),
        (16, 0, {}),
        (9, 5, {"group": "archive", "topics": None}),
        (32, 1, {"resources": resources}),
    ):
        yield MESSAGES[key].name, b"".join(encode_request(MESSAGES[key], version, "", fields))


async def _measure(trial: Trial, row: str, address: Address, request: bytes, callers: int) -> None:
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before_mib = _peak_mib()
    stall_stats().longest_s = 0.0
    began_s = time.process_time()
    size = await _request_together(address, request, callers)
    longest_ms = stall_stats().longest_s * 1000
    added_mib = _peak_mib() - before_mib
    trial.note(
        row,
        {
            "response, MB": size / 1e6,
            "CPU time, s": time.process_time() - began_s,
            "longest iteration, ms": longest_ms,
            "more memory, MiB": added_mib,
        },
    )
    trial.expect(longest_ms <= 200 and added_mib <= 64, f"{row} exceeds a limit")


def _peak_mib() -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


async def _request_together(address: Address, request: bytes, callers: int) -> int:
    """Wait for the start of every response, read the last one, and return its size."""
    connections = [await asyncio.open_connection(*address, limit=4096) for _ in range(callers)]
    for _, writer in connections:
        writer.write(request)
    for reader, _ in connections:
        if request.startswith(b"GET"):
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200"), head
            size = int(re.findall(rb"Content-Length: (\d+)", head)[0])
        else:
            size = int.from_bytes(await reader.readexactly(4))
    for start in range(0, size, 1 << 16):
        await reader.readexactly(min(1 << 16, size - start))
    for _, writer in connections:
        writer.close()
    return size
