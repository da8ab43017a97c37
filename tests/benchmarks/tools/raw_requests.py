"""Prepared requests on bare sockets, with one in flight on each, for Cute Logger and NATS."""

from __future__ import annotations

import itertools
import json
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack, closing
from select import EPOLLIN, epoll
from typing import Any, NamedTuple

from benchmarks import peers
from benchmarks.tools.figures import started
from benchmarks.tools.systems import System
from benchmarks.tools.trial import Trial
from support.door import HELLO, PREAMBLE, RECEIPT, append, batch
from support.kafka import batch as kafka_batch
from support.kafka import of, request

VALUE = os.urandom(1000)
RESPONSE_S = 30
PRODUCE_ERROR = slice(28, 30)
"""The error code in a response to Produce 7 for one partition of `orders`."""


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
    is_complete = len(data) >= 4 + int.from_bytes(data[:4], "big") > 4
    assert not is_complete or data[PRODUCE_ERROR] == bytes(2), data
    return is_complete


def _is_nats(data: bytes) -> bool:
    assert b'"error"' not in data, data
    return b'"seq"' in data or b"PONG\r\n" in data


def framed_appends() -> Protocol:
    """Return appends of one record in the framed protocol."""
    data = append(1, batch(VALUE))
    return Protocol(lambda _: PREAMBLE, lambda _: data, _is_frame)


def kafka_appends(records: int) -> Protocol:
    """Return Kafka's Produce requests, each with one batch of `records` records."""
    topics = of("orders", records=[kafka_batch(*[VALUE] * records)])
    data = request("Produce", 7, acks=-1, timeout_ms=30_000, topics=topics)
    return Protocol(lambda _: data, lambda _: data, _is_kafka)


def nats_greeting(number: int, token: str | None = None) -> bytes:
    options = json.dumps({"verbose": False} | ({"auth_token": token} if token else {}))
    return b"CONNECT %b\r\nSUB inbox.%d 1\r\nPING\r\n" % (options.encode(), number)


NATS = Protocol(
    nats_greeting,
    lambda n: b"PUB orders inbox.%d %d\r\n%b\r\n" % (n, len(VALUE), VALUE),
    _is_nats,
)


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
