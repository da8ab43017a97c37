"""The paths beside framed appends at the leader: followers, single records and subscribers."""

from __future__ import annotations

import asyncio
import copy
import itertools
import json
import os
import random
import resource
import socket
import ssl
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from operator import methodcaller
from typing import Any

import aiohttp

from benchmarks.figures import OURS, check_idle, is_selected, publish_table, shown
from benchmarks.tools import report
from benchmarks.tools.figures import started
from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.raw_requests import (
    NATS,
    RESPONSE_S,
    VALUE,
    Protocol,
    framed_appends,
    is_http,
    kafka_appends,
    nats_greeting,
    nats_ports,
    repeat,
    start_nats,
)
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.common.units import MiB
from cute_logger.testing.cluster import ProcessCluster
from support.door import RECEIPT, append, batch, door
from support.kafka import batch as kafka_batch
from support.kafka import kafka, of, one

HOST = "127.0.0.1"
LEADER, FOLLOWER, ALL = [0], [1], [0, 1, 2]
PAGE_RECORDS = 5_000
SMALL_STREAMS = [f"small-{number}" for number in range(50)]
SMALL_RECORDS = 100
"""Number of single appends in each of the `SMALL_STREAMS`."""
AT_A_TIME = 25
SETTLE_S = 0.2
"""Time for the servers of NATS to learn of new inboxes; responses are lost until then."""
PATIENT = "--election-timeout-min=3s", "--election-timeout-max=4s", "--check-quorum=3s"
Result = dict[str, float]
COLUMNS = "result", "CPU µs"

PLAIN, COMPARED, TLS, SECURED = [OURS], [OURS, "NATS"], ["TLS"], ["TLS", "NATS with TLS"]
ANY_RECORD = methodcaller("any_record")
ROWS: dict[str, tuple[list[str], Callable[[Any], Awaitable[Result]]]] = {
    "256 writers at the leader, appends/s": (COMPARED, methodcaller("appends", 256, LEADER)),
    "256 writers through a follower, appends/s": (COMPARED, methodcaller("appends", 256, FOLLOWER)),
    "the same with TLS and a token, appends/s": (TLS, methodcaller("appends", 256, FOLLOWER)),
    "256 writers on three nodes, appends/s": (COMPARED, methodcaller("appends", 256, ALL)),
    "12 writers on three nodes, appends/s": (COMPARED, methodcaller("appends", 12, ALL)),
    "64 writers of one NDJSON line at the leader, lines/s": (PLAIN, methodcaller("lines", LEADER)),
    "the same through a follower, lines/s": (PLAIN, methodcaller("lines", FOLLOWER)),
    "64 readers of the last record at a follower, reads/s": (COMPARED, methodcaller("last")),
    "the same, linearizable, reads/s": (PLAIN, methodcaller("last", "linearizable")),
    "64 readers of any record of 50 streams at a follower, reads/s": (COMPARED, ANY_RECORD),
    "the same with TLS and a token for each stream, reads/s": (SECURED, ANY_RECORD),
    "append to one subscriber at a follower, p50 ms": (COMPARED, methodcaller("subscriber")),
    "append to the last of 1,000 long polls, p50 ms": (COMPARED, methodcaller("polls", 1_000)),
    "replay of single appends, records/s": (COMPARED, methodcaller("replay")),
    "the same as NDJSON, records/s": (PLAIN, methodcaller("ndjson")),
    "the same by Kafka's Fetch, records/s": (PLAIN, methodcaller("fetch", "single")),
    "a search for text in them, records/s": (PLAIN, methodcaller("pages", "single", "0004321")),
    "native batches by Kafka's Fetch, records/s": (PLAIN, methodcaller("fetch", "batched")),
    "Kafka's batches as JSON pages, records/s": (PLAIN, methodcaller("pages", "kafka")),
}
"""The clusters that each row is measured on, and the call that measures it."""
ROWS |= {
    "one writer at the leader, appends/s": (COMPARED, methodcaller("appends", 1, LEADER)),
    "one writer with TLS and a token, appends/s": (TLS, methodcaller("appends", 1, LEADER)),
    "256 writers of frames, appends/s": (PLAIN, methodcaller("by", framed_appends(), 256)),
    "256 writers of Kafka's Produce, appends/s": (PLAIN, methodcaller("by", kafka_appends(1), 256)),
    "256 KB batches by Kafka's Produce, batches/s": (
        PLAIN,
        methodcaller("by", kafka_appends(256), 5),
    ),
    "256 KB batches by HTTP, batches/s": (PLAIN, methodcaller("batches", 256)),
    "256 KB batches with TLS and a token, batches/s": (TLS, methodcaller("batches", 256)),
}


async def paths(
    trial: Trial,
    rounds: int = 3,
    seconds: float = 1.0,
    pages: int = 16,
    only: str = "",
    write: int = 1,
) -> None:
    """Measure appends and reads at followers, and reads of single appends, beside NATS.

    Stored streams have `pages` times 5,000 log lines. CPU time is that of three nodes for one
    record or delivery. With `--write 1`, RESULTS.md is updated; that needs an idle machine.
    `only` selects rows by substrings, separated by commas, and leaves the page as it is.
    """
    rows = [(row, how) for row, how in ROWS.items() if is_selected(only, row)]
    if not rows:
        raise SystemExit(f"no row matches {only!r}")
    if write := write and not only:
        check_idle()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 65_536), files_max))
    values = [*map(_log_line, range(pages * PAGE_RECORDS))]
    async with AsyncExitStack() as stack:
        subjects: dict[str, Cute | Nats] = {}
        for name, token in (OURS, None), ("TLS", os.urandom(16).hex()):
            running = ProcessCluster.running(
                trial.folder / name, *PATIENT, tls=bool(token), root_token=token
            )
            subjects[name] = Cute(await stack.enter_async_context(running), seconds, values)
        if nats := await start_nats(trial, stack):
            subjects["NATS"] = Nats(*nats, seconds, values)
            secure = type(nats[0])(trial.folder / "TLS" / "certificates", os.urandom(16).hex())
            (folder := trial.folder / "nats-tls").mkdir()
            admin, _ = await stack.enter_async_context(started(secure, folder))
            await admin.create("orders")
            subjects["NATS with TLS"] = Nats(secure, admin, seconds, values)
        for subject in subjects.values():
            await subject.fill()
        for row, (names, measure) in rounds * rows:
            for name in filter(subjects.get, random.sample(names, len(names))):
                await subjects[name].prepare()
                with subjects[name].sockets:
                    trial.note(f"{row}: {name}", await measure(subjects[name]))
    trial.expect(bool(nats) or not write, "the page needs NATS")
    if write and nats:
        publish(trial.rounds)


def publish(rounds: dict[str, dict[str, list[float]]]) -> None:
    rows = []
    for row, (names, _) in ROWS.items():
        both = rounds[f"{row}: {names[0]}"], rounds[f"{row}: {names[1]}"] if names[1:] else None
        rows.append(
            [row, *(shown(each[name]) if each else "" for name in COLUMNS for each in both)]
        )
    text = report.table(["", OURS, "NATS", f"{OURS}, CPU µs", "NATS, CPU µs"], rows)
    publish_table("paths", text)


def _log_line(number: int) -> bytes:
    """Return about 200 bytes of JSON."""
    fields = {"level": "INFO", "message": os.urandom(70).hex(), "order": f"order-{number:07}"}
    return json.dumps(fields).encode()


def _is_line(data: bytes) -> bool:
    return b'"order-' in data


def _receive(end: socket.socket, mark: bytes, count: int = 1) -> None:
    """Read until `mark` has arrived `count` times."""
    data = b""
    while count > 0:
        more = end.recv(64 << 10)
        assert more, "the connection was closed"
        data = data[1 - len(mark) :] + more
        count -= data.count(mark)


class Subject:
    """The loads that both systems get through bare sockets. `ports` begins with the leader's."""

    ports: list[int]
    pids: list[int]
    writer: Protocol
    reader: Protocol
    """The protocol of reads whose response is one log line."""

    def __init__(self, seconds: float, values: list[bytes]) -> None:
        self.sockets = ExitStack()
        self.seconds = seconds
        self.values = values
        self.tls: ssl.SSLContext | None = None

    def connect(self, node: int, number: int = 0) -> socket.socket:
        end = socket.create_connection((HOST, self.ports[node]), RESPONSE_S)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.tls is not None:
            end = self.tls.wrap_socket(end, server_hostname=HOST)
        repeat({self.sockets.enter_context(end): self.writer.greeting(number)}, self.writer, 0)
        return end

    async def rate(self, work: Callable[[], Awaitable[int]], *, repeats: bool = True) -> Result:
        """Time `work`, which returns its number of records; by default for at least `seconds`."""
        cpu_s, began, count = cpu_s_of(self.pids), time.monotonic(), await work()
        while (took_s := time.monotonic() - began) < self.seconds and repeats:
            count += await work()
        return {"result": count / took_s, "CPU µs": 1e6 * (cpu_s_of(self.pids) - cpu_s) / count}

    async def requests(self, protocol: Protocol, count: int, nodes: Sequence[int]) -> Result:
        ends = {self.connect(nodes[n % len(nodes)], n): protocol.request(n) for n in range(count)}
        await asyncio.sleep(SETTLE_S)
        repeat(ends, protocol, self.seconds / 5)

        async def work() -> int:
            return len(repeat(ends, protocol, self.seconds))

        return await self.rate(work)

    async def appends(self, count: int, nodes: Sequence[int]) -> Result:
        return await self.requests(self.writer, count, nodes)

    async def random_reads(self, read: Callable[[int, int, int], bytes]) -> Result:
        """Time reads at a follower; `read` takes the numbers of connection, stream and record."""

        def requests(number: int) -> Iterator[bytes]:
            places = itertools.product(range(len(SMALL_STREAMS)), range(SMALL_RECORDS))
            return itertools.cycle([read(number, *each) for each in random.sample([*places], 500)])

        return await self.requests(self.reader._replace(request=requests), 64, FOLLOWER)

    async def deliveries(
        self,
        ends: list[socket.socket],
        request: Callable[[bytes], bytes],
        poll: Callable[[], list[bytes]] | None = None,
    ) -> Result:
        """Time appends until all `ends` have the record. `poll` returns their next requests."""
        writer, taken = self.connect(0, len(ends)), []
        await asyncio.sleep(SETTLE_S)

        async def work() -> int:
            if poll is not None:
                for end, data in zip(ends, poll(), strict=True):
                    end.sendall(data)
                await asyncio.sleep(len(ends) / 4_000)  # until all of them wait
            began = time.monotonic()
            writer.sendall(request(_log_line(len(taken))))
            for end in ends:
                _receive(end, b"order-%07d" % len(taken))
            taken.append(time.monotonic() - began)
            repeat({writer: b""}, self.writer, 0)
            return len(ends)

        return await self.rate(work) | {"result": 1_000 * statistics.median(taken)}


class Cute(Subject):
    def __init__(self, cluster: ProcessCluster, seconds: float, values: list[bytes]) -> None:
        super().__init__(seconds, values)
        self._cluster = cluster
        self._token = cluster.variables.get("CUTE_TOKEN")
        self.tls = cluster.trust if isinstance(cluster.trust, ssl.SSLContext) else None
        self.pids = [process.pid for process in cluster.processes.values()]
        greeting = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
        self.writer = Protocol(
            lambda _: greeting, lambda _: self._append(os.urandom(500).hex().encode()), is_http
        )
        self.reader = self.writer._replace(
            is_complete=lambda data: is_http(data) and _is_line(data)
        )
        self._read_tokens = [self._token] * len(SMALL_STREAMS)

    def _client(self) -> AsyncClient:
        ca = self._cluster.variables.get("CUTE_CA")
        return AsyncClient(self._cluster.urls, token=self._token, ca=ca, timeout=120)

    def _request(
        self,
        query: str = "",
        header: str = "Accept: */*",
        body: bytes = b"",
        stream: str = "orders",
        token: str | None = None,
    ) -> bytes:
        lines = [
            f"{'POST' if body else 'GET'} /v1/streams/{stream}/records?{query} HTTP/1.1",
            header,
        ]
        lines += ["Host: localhost", f"Content-Length: {len(body)}"]
        lines += [f"Authorization: Bearer {token or self._token}"] if self._token else []
        return "\r\n".join([*lines, "", ""]).encode() + body

    def _append(self, value: bytes) -> bytes:
        body = json.dumps({"records": [{"value": value.decode()}]}).encode()
        return self._request("", "Content-Type: application/json", body)

    async def prepare(self) -> None:
        leader = self._cluster.http[await self._cluster.leader()]
        self.ports = sorted(self._cluster.http.values(), key=lambda port: port != leader)

    async def fill(self) -> None:
        await self.prepare()
        address = HOST, self.ports[0]
        async with self._client() as log:
            for stream in "orders", "single", "batched", "kafka":
                await log.create_stream(stream)
            await asyncio.gather(*(self._fill_small(log, n) for n in range(len(SMALL_STREAMS))))
            if self.tls:
                return
            async with door(address) as frames, kafka(address) as end:
                await frames.frame()  # the greeting
                for at in range(0, len(self.values), 500):
                    await log.produce("batched", some := self.values[at : at + 500])
                    frames.send(*(append(1, batch(each), stream="single") for each in some))
                    assert {(await frames.frame()).kind for _ in some} == {RECEIPT}
                    if not at % 2_500:
                        topics = of("kafka", records=[kafka_batch(*self.values[at : at + 2_500])])
                        await end.ask("Produce", 7, acks=-1, timeout_ms=60_000, topics=topics)

    async def by(self, protocol: Protocol, count: int) -> Result:
        """Append at the leader in another protocol than HTTP."""
        other = copy.copy(self)
        other.writer = protocol
        return await other.appends(count, LEADER)

    async def batches(self, records: int) -> Result:
        body = batch(*[VALUE] * records)
        data = self._request("", "Content-Type: application/vnd.cute.batch", body)
        return await self.requests(self.writer._replace(request=lambda _: data), 5, LEADER)

    async def _fill_small(self, log: AsyncClient, number: int) -> None:
        await log.create_stream(name := SMALL_STREAMS[number])
        if self._token:
            self._read_tokens[number] = await log.create_token(
                name, "read", streams=[name], groups=["*"]
            )
        for value in self.values[:SMALL_RECORDS]:
            await log.produce(name, value)

    async def any_record(self) -> Result:
        def read(_: int, stream: int, offset: int) -> bytes:
            # A node caches parsed queries, and real offsets repeat less than these.
            query = f"offset={offset}&limit=1&max_bytes={MiB + stream}"
            return self._request(
                query, stream=SMALL_STREAMS[stream], token=self._read_tokens[stream]
            )

        return await self.random_reads(read)

    async def lines(self, nodes: Sequence[int]) -> Result:
        line = self._request("", "Content-Type: application/x-ndjson", self.values[0] + b"\n")
        return await self.requests(self.writer._replace(request=lambda _: line), 64, nodes)

    async def _append_line(self) -> int:
        """Append a log line, and return the offset after it."""
        async with self._client() as log:
            return (await log.produce("orders", self.values[0])).first_offset + 1

    async def last(self, consistency: str = "local") -> Result:
        await self._append_line()
        read = self._request(f"offset=-1&consistency={consistency}")
        return await self.requests(self.writer._replace(request=lambda _: read), 64, FOLLOWER)

    async def subscriber(self) -> Result:
        offset, end = await self._append_line(), self.connect(1)
        end.sendall(self._request(f"offset={offset}", "Accept: text/event-stream"))
        _receive(end, b"heartbeat")
        return await self.deliveries([end], self._append)

    async def polls(self, count: int) -> Result:
        offsets = itertools.count(await self._append_line())
        return await self.deliveries(
            [self.connect(1) for _ in range(count)],
            self._append,
            lambda: [self._request(f"offset={next(offsets)}&wait_ms=30000")] * count,
        )

    async def _get(self, stream: str, query: str, accept: str) -> bytes:
        url = f"http://{HOST}:{self.ports[1]}/v1/streams/{stream}/records?{query}"
        async with aiohttp.request("GET", url, headers={"Accept": accept}) as response:
            response.raise_for_status()
            return await response.read()

    async def _scans(self, read: Callable[[int], Awaitable[int]]) -> Result:
        """Read a whole stream repeatedly; `read` returns the offset after a page."""

        async def work() -> int:
            offset = 0
            while offset < len(self.values):
                start, offset = offset, await read(offset)
                assert offset > start, f"no records at offset {start}"
            return offset

        return await self.rate(work)

    async def replay(self) -> Result:
        async def read(offset: int) -> int:
            query = f"offset={offset}&limit={PAGE_RECORDS}&max_bytes={4 * MiB}"
            body = await self._get("single", query, "application/vnd.cute.batch")
            return offset + body.count(b'"order-')

        return await self._scans(read)

    async def ndjson(self) -> Result:
        async def read(offset: int) -> int:
            query = f"offset={offset}&until={len(self.values)}"
            body = await self._get("single", query, "application/x-ndjson")
            return offset + body.count(b'"event":"record"')

        return await self._scans(read)

    async def pages(self, stream: str, text: str = "") -> Result:
        async def read(offset: int) -> int:
            query = f"offset={offset}" + (f"&contains={text}" if text else "")
            body = await self._get(stream, query, "application/json")
            return json.loads(body)["next_offset"]

        return await self._scans(read)

    async def fetch(self, stream: str) -> Result:
        fields = {"replica": -1, "isolation": 0, "wait_ms": 0, "bytes_min": 1, "bytes_max": MiB}

        async def read(offset: int) -> int:
            topics = of(stream, offset=offset, bytes_max=MiB)
            response = await end.ask("Fetch", 4, **fields, topics=topics)
            return offset + bytes(one(response["topics"])["records"]).count(b'"order-')

        async with kafka((HOST, self.ports[0])) as end:
            return await self._scans(read)


def _publication(subject: str, inbox: int, body: bytes) -> bytes:
    return b"PUB %b inbox.%d %d\r\n%b\r\n" % (subject.encode(), inbox, len(body), body)


class Nats(Subject):
    def __init__(self, system: Any, admin: Any, seconds: float, values: list[bytes]) -> None:
        super().__init__(seconds, values)
        self._system, self._admin, self.pids, self.tls = system, admin, system.pids, system.trust
        self.writer = NATS._replace(greeting=partial(nats_greeting, token=system.token))
        self.reader = self.writer._replace(is_complete=_is_line)
        self._consumers: list[tuple[str, str]] = []

    async def prepare(self) -> None:
        """Find the leader, and remove the previous load's consumers, which would slow this one."""
        self.ports = await nats_ports(self._system, self._admin, "orders")
        context = await self._admin.stream_context()
        while some := self._consumers[:AT_A_TIME]:
            await asyncio.gather(*itertools.starmap(context.delete_consumer, some))
            del self._consumers[:AT_A_TIME]

    async def fill(self) -> None:
        for stream in "single", *SMALL_STREAMS:
            await self._admin.create(stream)
        await self.prepare()
        parts = [(stream, self.values[:SMALL_RECORDS]) for stream in SMALL_STREAMS]
        if not self.tls:
            parts += [
                ("single", self.values[at : at + 500]) for at in range(0, len(self.values), 500)
            ]
        with self.connect(0) as end:
            for stream, some in parts:
                end.sendall(b"".join(_publication(stream, 0, each) for each in some))
                _receive(end, b'"seq"', len(some))

    async def _add_consumers(self, stream: str, count: int, **config: object) -> list[str]:
        """Create consumers of the cheapest kind, and return the subjects that pull from them."""
        config |= {"ack_policy": "none", "num_replicas": 1, "mem_storage": True}
        context = await self._admin.stream_context()
        for done in range(0, count, AT_A_TIME):
            some = range(min(AT_A_TIME, count - done))
            added = (context.add_consumer(stream, inactive_threshold=600, **config) for _ in some)
            self._consumers += [(stream, info.name) for info in await asyncio.gather(*added)]
        await asyncio.sleep(1)  # a pull is lost unless all servers know its subject and its inbox
        return [f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}" for _, name in self._consumers]

    async def last(self) -> Result:
        await self._admin.append("orders", self.values[0])
        reader = NATS._replace(
            request=lambda n: _publication("$JS.API.DIRECT.GET.orders.orders", n, b""),
            is_complete=lambda data: len(data) > len(self.values[0]),
        )
        return await self.requests(reader, 64, FOLLOWER)

    async def any_record(self) -> Result:
        def read(inbox: int, stream: int, offset: int) -> bytes:
            subject = f"$JS.API.DIRECT.GET.{SMALL_STREAMS[stream]}"
            return _publication(subject, inbox, b'{"seq":%d}' % (offset + 1))

        return await self.random_reads(read)

    async def subscriber(self) -> Result:
        end = self.connect(1)
        await self._add_consumers("orders", 1, deliver_policy="new", deliver_subject="inbox.0")
        return await self.deliveries([end], lambda value: _publication("orders", 1, value))

    async def polls(self, count: int) -> Result:
        ends = [self.connect(1, n) for n in range(count)]
        subjects = await self._add_consumers("orders", count, deliver_policy="new")
        return await self.deliveries(
            ends,
            lambda value: _publication("orders", count, value),
            lambda: [_publication(subject, n, b"1") for n, subject in enumerate(subjects)],
        )

    async def replay(self) -> Result:
        end = self.connect(1)
        (subject,) = await self._add_consumers("single", 1)

        async def work() -> int:
            for _ in range(len(self.values) // PAGE_RECORDS):
                end.sendall(_publication(subject, 0, b"%d" % PAGE_RECORDS))
                _receive(end, b'"order-', PAGE_RECORDS)
            return len(self.values)

        return await self.rate(work, repeats=False)
