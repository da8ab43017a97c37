"""A benchmark of many connections with one small append in flight each, compared with NATS."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import re
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from select import EPOLLIN, epoll
from typing import Any, NamedTuple

from benchmarks import peers
from benchmarks.tools.calls import latencies
from benchmarks.tools.figures import started
from benchmarks.tools.processes import cpu_s_of, rss_mib_of
from benchmarks.tools.systems import CuteSystem, System, cute_cluster, metrics_of
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.node.kafka.protocol.envelope import encode_request
from support.door import HELLO, PREAMBLE, RECEIPT, append, batch
from support.kafka import BY_NAME, of
from support.kafka import batch as kafka_batch

VALUE = os.urandom(1000)
WARM_UP_S = 0.5
RESPONSE_S = 30
Counters = Callable[[], Awaitable[dict[str, float]]]


class Protocol(NamedTuple):
    """A protocol as raw bytes, so that the load generator is equally cheap for every system."""

    greeting: Callable[[int], bytes]
    request: Callable[[int], bytes | Iterator[bytes]]
    """Returns the request for the connection with the given number, or its series of requests."""
    is_complete: Callable[[bytes], bool]
    """Returns whether a whole response has arrived; fails if it is an error."""


def _is_frame(data: bytes) -> bool:
    is_complete = len(data) >= 4 + int.from_bytes(data[:4], "little") > 4
    assert not is_complete or data[8] in (HELLO, RECEIPT), data
    return is_complete


def is_http(data: bytes) -> bool:
    is_complete = data.endswith(b"}")
    assert not is_complete or data.startswith(b"HTTP/1.1 200"), data
    return is_complete


def _is_kafka(data: bytes) -> bool:
    return len(data) >= 4 + int.from_bytes(data[:4], "big") > 4


def _is_nats(data: bytes) -> bool:
    assert b'"error"' not in data, data
    return b'"seq"' in data or b"PONG\r\n" in data


def protocols() -> dict[str, Protocol]:
    body = batch(VALUE)
    head = (
        "POST /v1/streams/orders/records HTTP/1.1\r\nHost: localhost\r\n"
        f"Content-Type: application/vnd.cute.batch\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    produce, topics = BY_NAME["Produce"], of("orders", records=[kafka_batch(VALUE)])
    fields = {"acks": -1, "timeout_ms": 30_000, "topics": topics}
    kafka = b"".join(encode_request(produce, produce.newest, "many", fields))
    return {
        "frames": Protocol(lambda _: PREAMBLE, lambda _: append(1, body), _is_frame),
        "HTTP": Protocol(lambda _: b"", lambda _: head.encode() + body, is_http),
        "Kafka": Protocol(lambda _: b"", lambda _: kafka, _is_kafka),
    }


def nats_greeting(number: int, token: str | None = None) -> bytes:
    options = json.dumps({"verbose": False} | ({"auth_token": token} if token else {}))
    return b"CONNECT %b\r\nSUB inbox.%d 1\r\nPING\r\n" % (options.encode(), number)


NATS = Protocol(
    nats_greeting,
    lambda n: b"PUB orders inbox.%d %d\r\n%b\r\n" % (n, len(VALUE), VALUE),
    _is_nats,
)


async def many(
    trial: Trial, rounds: int = 5, seconds: float = 2.0, connections: str = "1,32,256"
) -> None:
    """Measure 1 KB appends over many connections to the leader, each with one request in flight.

    Raft entries, the leader's fsyncs, its packets to the followers, and CPU time are reported per
    append, which shows how well concurrent appends are batched. If NATS JetStream is installed, it
    gets the same load in turn, with an fsync on three replicas.
    """
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(cute_cluster(trial.folder))
        async with AsyncClient(cluster.servers) as log:
            await log.create_stream("orders")
        port = (await cluster.leader()).place.http_port
        loads = {
            name: partial(_measure, port, protocol, partial(_counters, cluster))
            for name, protocol in protocols().items()
        }
        if nats := await start_nats(trial, stack):
            system, admin = nats
            port, *_ = await nats_ports(system, admin, "orders")
            loads["NATS"] = partial(_measure, port, NATS, partial(_nats_counters, system))
        for count in rounds * connections.split(","):
            for name in random.sample([*loads], len(loads)):
                trial.note(f"{name}, {count}", await loads[name](int(count), seconds))
            if nats:
                trial.compare(f"frames, {count}", f"NATS, {count}")
        trial.note("memory of the three nodes afterwards, MiB", rss_mib_of(cluster.pids))


async def start_nats(trial: Trial, stack: AsyncExitStack) -> tuple[System, Any] | None:
    """Start NATS with the stream `orders`, if it is installed; return it and its client."""
    try:
        reason = (nats := peers.load("nats")).why_not()
    except ImportError as error:
        reason = f"its client is not installed: {error}"
    if reason:
        trial.remark(f"Not measured: NATS, {reason}.")
        return None
    (folder := trial.folder / "nats").mkdir()
    admin, _ = await stack.enter_async_context(started(system := nats.System(), folder))
    await admin.create("orders")
    return system, admin


async def nats_ports(system: System, admin: Any, stream: str) -> list[int]:
    """Return the clients' ports of NATS, beginning with that of the stream's leader."""
    info = await (await admin.stream_context()).stream_info(stream)
    at = int(info.cluster.leader.removeprefix("n"))
    return [int(url.rpartition(":")[2]) for url in system.servers[at:] + system.servers[:at]]


async def _nats_counters(system: System) -> dict[str, float]:
    return {"nodes' CPU µs": cpu_s_of(system.pids) * 1e6}


async def _counters(cluster: CuteSystem) -> dict[str, float]:
    leader = await cluster.leader()
    metrics = await metrics_of(leader)
    ports = [each.place.raft_port for each in cluster.nodes.values()]
    return {
        "nodes' CPU µs": cpu_s_of(cluster.pids) * 1e6,
        "leader's": cpu_s_of([leader.process.pid]) * 1e6,
        "entries": metrics["cute_commit_index"],
        "fsyncs": metrics["cute_wal_fsync_seconds_count"],
        "packets": _packets(leader.process.pid, ports),
    }


async def _measure(
    port: int, protocol: Protocol, counters: Counters, connections: int, seconds: float
) -> dict[str, float]:
    with ExitStack() as stack:
        requests = {}
        for number in range(connections):
            end = stack.enter_context(socket.create_connection(("127.0.0.1", port), RESPONSE_S))
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end.settimeout(None)
            if greeting := protocol.greeting(number):
                repeat({end: greeting}, protocol, 0)
            requests[end] = protocol.request(number)
        await asyncio.to_thread(repeat, requests, protocol, WARM_UP_S)
        before, began = await counters(), time.monotonic()
        taken = await asyncio.to_thread(repeat, requests, protocol, seconds)
        took_s, after = time.monotonic() - began, await counters()
    shared = {name: (after[name] - before[name]) / len(taken) for name in after}
    return {"appends/s": len(taken) / took_s} | latencies(taken) | shared


def repeat(
    requests: Mapping[socket.socket, bytes | Iterator[bytes]], protocol: Protocol, seconds: float
) -> list[float]:
    """Repeat each connection's request for `seconds`, at least once; return the latencies."""
    ends = {end.fileno(): end for end in requests}
    series = {
        end: itertools.repeat(each) if isinstance(each, bytes) else each
        for end, each in requests.items()
    }
    received, sent_at, taken = dict.fromkeys(ends, b""), {}, []
    stop_at = time.monotonic() + seconds
    with closing(epoll()) as poll:
        for number, end in ends.items():
            poll.register(number, EPOLLIN)
            sent_at[number] = time.monotonic()
            end.sendall(next(series[end]))
        while sent_at:
            ready, now = poll.poll(RESPONSE_S), time.monotonic()
            assert ready, f"no response in {RESPONSE_S} s"
            for number, _ in ready:
                end = ends[number]
                data = end.recv(4096)
                assert data, "the connection was closed"
                received[number] += data
                if not protocol.is_complete(received[number]):
                    continue
                received[number] = b""
                taken.append(now - sent_at.pop(number))
                if now < stop_at:
                    sent_at[number] = now
                    end.sendall(next(series[end]))
    return taken


def _packets(pid: int, ports: list[int]) -> float:
    """Return how many data packets a process has sent on its open connections on these ports."""
    asked = " or ".join(f"dport = :{port} or sport = :{port}" for port in ports)
    told = subprocess.run(
        ["ss", "--tcp", "--info", "--processes", "--oneline", "--no-header", asked],
        check=True, capture_output=True, text=True,
    ).stdout  # fmt: skip
    mine = [line for line in told.splitlines() if f"pid={pid}," in line]
    return sum(int(n) for line in mine for n in re.findall(r"data_segs_out:(\d+)", line))
