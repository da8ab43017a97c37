"""Clients leave a node that is cut off, removed or stalled, and `local` reads still work there."""

from __future__ import annotations

import asyncio
import json
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import aiohttp
import aiokafka
import confluent_kafka
import pytest
from yarl import URL

from cute_logger.client import AsyncClient
from cute_logger.client.api import reads
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.links.http import HttpPool
from cute_logger.common.tls.handshakes import stop_listening
from cute_logger.node.http import own_writes
from cute_logger.node.kafka import broker
from cute_logger.node.requests.admission.fitness import Fitness
from cute_logger.storage import filesystem
from cute_logger.testing import CuteCluster
from support.kafka import kafka
from support.ports import free_ports
from support.waiting import until

from .conftest import DEADLINE_S, Node
from .kafka.test_follower_reads import cut_off

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/s/records"
LINES = {"Accept": "application/x-ndjson"}


class Disk:
    """The fsyncs of one node in this process."""

    def __init__(self) -> None:
        self.responds = threading.Event()
        self.delay_s = 0.0
        self.node: Node | None = None
        self._sync = filesystem._sync

    def sync(self, descriptor: int) -> None:
        if self.node and self.node.config.data in os.readlink(f"/proc/self/fd/{descriptor}"):
            self.responds.wait()
            time.sleep(self.delay_s)
        self._sync(descriptor)


@pytest.fixture
def disk(cluster: list[Node], monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    """A disk that hangs once it has a `node`."""
    disk = Disk()
    monkeypatch.setattr(filesystem, "_sync", disk.sync)
    yield disk
    disk.node = None
    disk.responds.set()


class Fault(NamedTuple):
    reason: str
    urls: list[str]
    """The nodes' URLs; the leader's comes first."""
    begin: Callable[[], Awaitable[object]]
    """A function that makes the leader unfit."""


@pytest.fixture(params=["no_leader", "not_a_member", "stalled"])
def fault(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Fault]:
    if request.param == "no_leader":
        with CuteCluster(tmp_path) as processes:
            leader = processes.leader
            urls = processes.urls
            urls.insert(0, urls.pop(processes.nodes.index(leader)))
            cut = partial(asyncio.to_thread, processes.partition, [leader])
            yield Fault(request.param, urls, cut)
        return
    nodes, disk = request.getfixturevalue("cluster"), request.getfixturevalue("disk")

    async def begin() -> None:
        if request.param == "stalled":
            disk.node = nodes[0]
        else:
            async with AsyncClient(nodes[1].config.http_url, timeout=DEADLINE_S) as admin:
                await admin.remove_member(nodes[0].config.id)

    yield Fault(request.param, [node.config.http_url for node in nodes], begin)


@pytest.fixture
async def log(fault: Fault) -> AsyncIterator[AsyncClient]:
    """A client of the nodes that stay healthy; the stream `s` has one record."""
    async with AsyncClient(fault.urls[1:], timeout=DEADLINE_S) as client:
        await client.produce("s", "old", key="k", create=True)
        yield client


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(2 * DEADLINE_S)) as session:
        yield session


async def make_unfit(fault: Fault, log: AsyncClient, http: aiohttp.ClientSession) -> None:
    """Begin the fault, append a second record, and wait until the node says that it is unfit."""

    async def is_unfit() -> bool:
        async with http.get(f"{fault.urls[0]}/livez", raise_for_status=True) as response:
            return response.headers.get("Cute-Unfit") == fault.reason

    await fault.begin()
    await log.produce("s", "new", key="k")
    await until(is_unfit)


@asynccontextmanager
async def balancer(targets: list[str]) -> AsyncIterator[str]:
    """Yield the URL of a TCP proxy whose new connections go to the current `targets[0]`."""
    tasks: list[asyncio.Task[None]] = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(writer):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        back, forth = await asyncio.open_connection("127.0.0.1", URL(targets[0]).port)
        with closing(forth):
            await asyncio.gather(copy(reader, forth), copy(back, writer))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.append(task := asyncio.create_task(serve(reader, writer)))
        task.add_done_callback(lambda _: writer.close())  # it may be cancelled before it begins

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        await stop_listening(server)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.real
async def test_python_subscribers_leave_also_behind_a_balancer(
    fault: Fault, log: AsyncClient, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)
    targets, tails = [*fault.urls], []
    async with asyncio.timeout(2 * DEADLINE_S), balancer(targets) as url, AsyncExitStack() as stack:
        for urls in (url, fault.urls):
            pushed, polled = [await stack.enter_async_context(AsyncClient(urls)) for _ in range(2)]
            ways = pushed.tail("s", 0), pushed.tail("s", 0), polled.tail_log("s")
            tails += [await stack.enter_async_context(aclosing(tail)) for tail in ways]
        assert {(await anext(tail)).value for tail in tails} == {b"old"}
        waiting = asyncio.gather(*map(anext, tails))
        del targets[0]
        await make_unfit(fault, log, http)
        assert {record.value for record in await waiting} == {b"new"}


@pytest.mark.real
async def test_new_client_reads_from_an_unfit_node_only_if_it_has_no_other(
    fault: Fault, log: AsyncClient, http: aiohttp.ClientSession
) -> None:
    await make_unfit(fault, log, http)
    await log.produce("later", "x", create=True)
    for url in fault.urls[1:]:
        (await http.get(f"{url}{RECORDS}?consistency=linearizable", raise_for_status=True)).close()
    for level in None, "local":
        async with AsyncClient(fault.urls) as new:
            assert (await new.get("s", "k", consistency=level)).value == b"new"
        async with AsyncClient(fault.urls) as new:
            assert [each.value for each in await new.read("later", consistency=level)] == [b"x"]
    async with AsyncClient(fault.urls) as new, aclosing(new.tail("s", -1)) as tail:
        assert (await anext(tail)).value == b"new"
    async with AsyncClient([fault.urls[0], f"http://127.0.0.1:{free_ports(1)[0]}"]) as new:
        assert (await new.get("s", "k", consistency="local")).value == b"old"
    async with AsyncClient(fault.urls[0]) as new, aclosing(new.tail("s", 0)) as tail:
        assert (await anext(tail)).value == b"old"

    async with http.get(f"{fault.urls[0]}/readyz") as response:
        assert (response.status, (await response.json())["reason"]) == (503, fault.reason)
    async with http.get(f"{fault.urls[0]}{RECORDS}?consistency=local") as response:
        assert (response.status, response.headers["Connection"]) == (200, "close")
    async with http.get(fault.urls[1] + RECORDS) as response:
        assert not {"Connection", "Cute-Unfit"} & response.headers.keys()


@pytest.mark.parametrize("fault", ["not_a_member"], indirect=True)
async def test_long_poll_does_not_wait_again_at_a_fitter_node(
    fault: Fault,
    log: AsyncClient,
    http: aiohttp.ClientSession,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await make_unfit(fault, log, http)
    waits_ms, request = [], HttpPool.request

    def record(pool: HttpPool, method: str, url: str, address: str, **more: Any) -> Any:
        if address.startswith(RECORDS):
            waits_ms.append(int(URL(address).query.get("wait_ms", 0)))
        return request(pool, method, url, address, **more)

    monkeypatch.setattr(HttpPool, "request", record)
    monkeypatch.setattr(reads, "monotonic", lambda: 0.0)  # no time passes before the first request
    async with AsyncClient(fault.urls) as new:
        assert [each.value for each in await new.read("s", 1, wait_ms=300)] == [b"new"]
    assert waits_ms[:2] == [300, 0]


@pytest.mark.real
async def test_kafka_clients_leave(
    fault: Fault, log: AsyncClient, http: aiohttp.ClientSession
) -> None:
    brokers = ",".join(url.removeprefix("http://") for url in fault.urls)
    settings = {"bootstrap.servers": brokers, "log_level": 0}
    producer = confluent_kafka.Producer(settings | {"enable.idempotence": True})
    consumer = confluent_kafka.Consumer(
        settings | {"group.id": "c", "auto.offset.reset": "earliest"}
    )
    consumer.subscribe(["s"])
    group = {"group_id": "a", "auto_offset_reset": "earliest"}

    async def exchange(first: bytes, second: bytes) -> None:
        producer.produce("s", first)
        await aio_producer.send_and_wait("s", second)
        missing, aio_missing = {first, second}, {first, second}
        while aio_missing:
            aio_missing.discard((await aio_consumer.getone()).value)
        while missing:
            if message := await asyncio.to_thread(consumer.poll, 0.1):
                missing.discard(message.value())

    try:
        async with (
            asyncio.timeout(2 * DEADLINE_S),
            aiokafka.AIOKafkaProducer(bootstrap_servers=brokers) as aio_producer,
            aiokafka.AIOKafkaConsumer("s", bootstrap_servers=brokers, **group) as aio_consumer,
        ):
            await exchange(b"1", b"2")
            await fault.begin()
            await exchange(b"3", b"4")
            await aio_consumer.commit()  # `stop` does not look for a new coordinator
    finally:
        await asyncio.to_thread(consumer.close)

    await make_unfit(fault._replace(begin=partial(asyncio.sleep, 0)), log, http)
    await log.create_stream("later")
    if fault.reason == "stalled":  # it knows the leader, and may be a client's only address
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=brokers.split(",")[0]) as new:
            assert (await new.send_and_wait("later", b"x")).offset == 0
    if fault.reason == "not_a_member":
        async with kafka(("127.0.0.1", URL(fault.urls[0]).port)) as end:
            with pytest.raises(ConnectionResetError):
                await end.ask("Metadata", 7, topics=[{"name": "s"}], may_create=False)
        async with kafka(("127.0.0.1", URL(fault.urls[0]).port)) as end:
            # After this step, `list_topics` would try no other broker.
            with pytest.raises(ConnectionResetError):
                await end.ask("ApiVersions", 3, software="any", software_version="2")


@pytest.mark.real
async def test_streaming_reads_end_unless_local_and_merely_without_a_leader(
    fault: Fault, log: AsyncClient, http: aiohttp.ClientSession
) -> None:
    async def subscribe(*queries: str) -> list[aiohttp.ClientResponse]:
        paths = [
            path + query for path in (f"{RECORDS}?", "/v1/log?streams=s&") for query in queries
        ]
        headers = LINES | {"Connection": "close"}  # the node closes it, so it must not be reused
        return [await http.get(fault.urls[0] + path, headers=headers) for path in paths]

    local = await subscribe("consistency=local", "limit=9")
    strict = await subscribe("consistency=linearizable", "consistency=bounded&max_lag_ms=1000")
    await make_unfit(fault, log, http)
    local += await subscribe("consistency=local")
    staying = local if fault.reason == "no_leader" else []
    for response in strict if staying else strict + local:
        events = [json.loads(line) async for line in response.content]
        assert [each.get("value") for each in events if each["event"] != "heartbeat"] == ["old"]
    for response in staying:
        beats = 0
        while beats < 2:
            beats += json.loads(await response.content.readline()).get("no_leader", False)
        response.close()


async def test_forwarded_write_ends_once_the_follower_is_cut_off(
    cluster: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower, _ = cluster
    await leader.server.close()
    accepted: list[asyncio.StreamWriter] = []
    silent = await asyncio.start_server(lambda _, end: accepted.append(end), *leader.config.http)
    try:
        write = follower.refused("PUT", "/v1/streams/s?timeout_ms=60000", "outcome_unknown")
        writing = asyncio.create_task(write)
        await until(lambda: accepted)
        cut_off(cluster, follower, monkeypatch)
        await until(lambda: follower.context.fitness.is_cut_off)
        await asyncio.wait_for(writing, 20)
    finally:
        await stop_listening(silent)
        for end in accepted:
            end.close()


@pytest.fixture
async def follower(cluster: list[Node], disk: Disk, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A follower with the stream `s` whose disk hangs."""
    monkeypatch.setattr(own_writes, "APPLIED_S", 0.2)  # writes wait all of it for this disk
    monkeypatch.setattr(own_writes, "SLOW_WAITS", 2)
    monkeypatch.setattr(own_writes, "RECHECK_S", 10 * DEADLINE_S)
    await cluster[0].create("s")
    await cluster[1].read("s", consistency="linearizable")
    disk.node = cluster[1]
    return cluster[1]


async def test_follower_names_the_coordinator_without_waiting_for_its_disk(
    cluster: list[Node], follower: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker, "_CONFIRM_S", 10 * DEADLINE_S)
    await cluster[0].append("s", "x")
    async with kafka(follower.config.http) as end:
        found = await end.ask("FindCoordinator", 3, name="g")
    assert found["port"] == cluster[0].config.http[1]


async def append_until_writes_stop_waiting(node: Node) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while node.server._http._forwarder.own_writes._slow_waits < own_writes.SLOW_WAITS:
            await node.append("s", "x")


async def test_slow_follower_delays_a_writers_reads_instead_of_its_writes(
    follower: Node, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own_writes, "APPLIED_S", 2 * DEADLINE_S)
    disk.delay_s = 0.3
    disk.responds.set()
    await append_until_writes_stop_waiting(follower)
    disk.responds.clear()
    await asyncio.wait_for(follower.append("s", "mine"), DEADLINE_S)
    disk.responds.set()
    page = await follower.read("s", offset=-1, consistency="local")
    assert page["records"][0]["value"] == "mine"


async def test_hung_follower_delays_neither_writes_nor_local_reads_and_recovers(
    follower: Node, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await append_until_writes_stop_waiting(follower)
    monkeypatch.setattr(own_writes, "APPLIED_S", 2 * DEADLINE_S)
    await until(lambda: follower.context.fitness.unfit == "stalled")
    async with asyncio.timeout(DEADLINE_S):
        await follower.append("s", "x")
        assert (await follower.read("s", consistency="local"))["records"] == []
    disk.responds.set()
    await until(lambda: follower.context.fitness.unfit is None)
    await follower.call("GET", "/readyz", status=200)


async def test_writer_reads_its_writes_again_right_after_one_stall(
    follower: Node, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await append_until_writes_stop_waiting(follower)
    monkeypatch.setattr(own_writes, "APPLIED_S", 2 * DEADLINE_S)
    disk.responds.set()
    await follower.read("s", consistency="linearizable")
    disk.delay_s = 0.1
    await follower.append("s", "mine")
    page = await follower.read("s", offset=-1, consistency="local")
    assert page["records"][0]["value"] == "mine"


@pytest.mark.parametrize(
    ("leaders", "election_s", "facts", "unfit"),
    [
        ("1-----", 1, {}, "no_leader"),
        ("1-----2", 1, {}, None),
        ("1----2----", 1, {}, None),
        ("1----", 0.1, {}, None),
        ("1---------", 3, {}, None),
        ("1-----", 1, {"is_standing_copy": True}, None),
        ("1-----", 1, {"is_standing_copy": True, "is_member": False}, "not_a_member"),
        ("1-----", 1, {"is_fenced": True}, None),
    ],
)
def test_elections_and_a_second_site_without_its_link_are_not_unfit(
    leaders: str, election_s: float, facts: dict[str, bool], unfit: str | None
) -> None:
    """`leaders` has one character for each second; a dash is no leader."""
    usual = dict.fromkeys(("is_standing_copy", "is_fenced", "is_stalled", "is_lagging"), False)
    usual |= {"is_member": True, "is_started": True}
    fitness = Fitness()
    for now, leader in enumerate(leaders):
        status: Any = SimpleNamespace(**usual | facts, leader_id=leader.strip("-") or None)
        fitness.update(status, election_s, now)
    assert fitness.unfit == unfit


def test_lag_is_no_warning_at_the_end_of_a_catch_up(caplog: pytest.LogCaptureFixture) -> None:
    fitness = Fitness()

    def update(**facts: bool) -> None:
        usual = {"leader_id": "n1", "is_member": True, "is_fenced": False, "is_stalled": False}
        status: Any = SimpleNamespace(**usual, **facts)
        fitness.update(status, 1, 0)

    update(is_started=False, is_lagging=False)
    update(is_started=True, is_lagging=True)
    assert fitness.unfit == "lagging"
    assert "WARNING" not in caplog.text
    update(is_started=True, is_lagging=False)
    update(is_started=True, is_lagging=True)
    assert "WARNING" in caplog.text


async def test_tail_logs_that_there_is_no_leader(
    cluster: list[Node], caplog: pytest.LogCaptureFixture
) -> None:
    leader, survivor, other = cluster
    await leader.create("s")
    await leader.append("s", "old")
    await survivor.read("s", consistency="linearizable")
    url = survivor.config.http_url
    async with AsyncClient(url) as log, aclosing(log.tail("s", 0)) as records:
        await anext(records)
        for node in leader, other:
            await node.stop()
            node.context.replica = None
        reading = asyncio.ensure_future(anext(records))
        await until(lambda: f"retrying: {url}: " in caplog.text)
        reading.cancel()
        await asyncio.wait([reading])
    assert f"retrying: {url}: the cluster has no leader" in caplog.text
