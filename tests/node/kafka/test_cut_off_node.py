"""Kafka clients leave a node without a leader, unless no other node can have one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from yarl import URL

from cute_logger.client import Client
from cute_logger.node.kafka import broker, referrals
from cute_logger.node.kafka.peer_probes import PeerProbes, may_have_leader
from cute_logger.node.requests import binary_connection
from cute_logger.node.requests.admission import fitness
from cute_logger.node.requests.admission.fitness import GRACE_S
from cute_logger.testing import CuteCluster
from support.kafka import KafkaEnd, batch, kafka, of, one
from support.urls import closing_refusals
from support.waiting import DEADLINE_S, until, until_blocking

from ..conftest import Node, node_config, serving
from .test_follower_reads import cut_off as drop_traffic_to

pytestmark = pytest.mark.slow

CLIENTS = 8
"""Clients of each kind: a new one connects to a random broker, and may miss the cut-off node."""
TOPIC = {"topics": [{"name": "s"}], "may_create": False}
REQUESTS = [
    ("Metadata", 8, TOPIC),
    ("FindCoordinator", 4, {"names": ["g"]}),
    ("InitProducerId", 4, {"transactional_id": None, "transaction_ms": 0}),
]
PRODUCE = {"acks": -1, "timeout_ms": 1000, "topics": of("s", records=[batch(b"x")])}
FETCH = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": 1, "isolation": 0, "topics": []}
LIST_OFFSETS = {"replica": -1, "isolation": 0, "topics": of("s", leader_epoch=-1, timestamp=-1)}
LEADER_NOT_AVAILABLE, NOT_LEADER, NOT_CONTROLLER = 5, 6, 41


@pytest.fixture(scope="module")
def cut_off(tmp_path_factory: pytest.TempPathFactory) -> Iterator[URL]:
    """The URL of a cut-off node, whose peers have a leader; the stream `s` has one record."""
    with CuteCluster(tmp_path_factory.mktemp("cut-off")) as cluster:
        url = create_stream(cluster)
        cluster.partition([cluster.nodes[0]])
        until_blocking(lambda: is_unfit(url))
        yield url


def create_stream(cluster: CuteCluster) -> URL:
    """Create the stream `s`, and return the first node's URL once that node has it."""
    with Client(cluster.urls, timeout=DEADLINE_S) as log:
        log.produce("s", "first", create=True)
    url = URL(cluster.urls[0])
    urlopen(f"{url}/v1/streams/s/records?consistency=linearizable", timeout=DEADLINE_S).close()
    return url


def is_unfit(url: URL) -> bool:
    with (
        suppress(URLError),
        closing_refusals(),
        urlopen(f"{url}/livez", timeout=DEADLINE_S) as response,
    ):
        return response.headers["Cute-Unfit"] == "no_leader"
    return False  # it is starting


def settings(url: URL, **more: object) -> dict[str, object]:
    named = {name.replace("_", "."): value for name, value in more.items()}
    return {"bootstrap.servers": url.authority, "log_level": 0, **named}


async def is_closed_at(end: KafkaEnd, name: str, version: int, fields: dict[str, Any]) -> bool:
    try:
        await end.ask(name, version, **fields)
    except asyncio.IncompleteReadError, ConnectionError:
        return True
    return False


@pytest.mark.real
@pytest.mark.parametrize("asked", [REQUESTS[0], REQUESTS[2]], ids=lambda asked: asked[0])
async def test_request_that_gets_no_referral_ends_the_connection(
    cut_off: URL, asked: tuple[str, int, dict[str, Any]]
) -> None:
    async with kafka((cut_off.host, cut_off.port)) as end:
        await end.ask("ApiVersions", 0)  # as aiokafka does, but also kafka-go
        await until(lambda: is_closed_at(end, *asked))


@pytest.mark.real
@pytest.mark.parametrize(
    "refresh_ms", [5_000, pytest.param(300_000, marks=pytest.mark.beyond_sample)]
)
def test_clients_that_know_only_the_cut_off_node_find_the_leader(
    cut_off: URL, refresh_ms: int
) -> None:
    """With librdkafka's default, 1 % of consumers stall: see docs/reference/kafka-clients.md."""

    def consume(number: int) -> None:
        group = settings(cut_off, group_id=f"g{number}", auto_offset_reset="earliest")
        group["topic.metadata.refresh.interval.ms"] = refresh_ms
        with closing(confluent_kafka.Consumer(group)) as consumer:
            consumer.subscribe(["s"])
            assert consumer.poll(DEADLINE_S).value() == b"first"
            assert consumer.commit(asynchronous=False)[0].offset == 1

    def produce() -> None:
        producer = confluent_kafka.Producer(settings(cut_off, enable_idempotence=True))
        errors = []
        producer.produce("s", b"later", on_delivery=lambda error, _: errors.append(error))
        producer.flush(DEADLINE_S)
        assert errors == [None]

    with ThreadPoolExecutor(2 * CLIENTS) as pool:
        clients = [pool.submit(consume, number) for number in range(CLIENTS)]
        clients += [pool.submit(produce) for _ in range(CLIENTS)]
        for client in clients:
            client.result()


@pytest.mark.real
async def test_kafkajs_gets_only_the_other_brokers_and_no_error(cut_off: URL) -> None:
    async def without_this_node() -> dict[str, Any] | None:
        async with kafka((cut_off.host, cut_off.port)) as end:
            await end.ask("ApiVersions", 2)
            listed = await end.ask("Metadata", 6, **TOPIC)
        return listed if len(listed["brokers"]) == 2 else None

    listed = await until(without_this_node)
    assert [broker["id"] for broker in listed["brokers"]] == [2, 3]
    assert listed["controller"] in (2, 3)
    assert (one(listed["topics"])["error"], one(listed["topics"])["leader"]) == (0, -1)


@pytest.mark.real
@pytest.mark.parametrize("is_member", [False, True])
async def test_kafkajs_consumer_gets_a_leader_to_fetch_from(cut_off: URL, is_member: bool) -> None:
    """Without one it would idle until its metadata expires, five minutes later."""

    async def named_leader() -> int | None:
        async with kafka((cut_off.host, cut_off.port)) as end:
            if is_member:
                await end.ask("Heartbeat", 0, group="g", generation=1, member="m")
            listed = await end.ask("Metadata", 6, **TOPIC | {"may_create": not is_member})
        return one(listed["topics"])["leader"] if len(listed["brokers"]) == 2 else None

    assert await until(named_leader) in (2, 3)


@pytest.mark.real
@pytest.mark.beyond_sample
def test_admin_client_leaves_a_controller_that_is_cut_off(tmp_path: Path) -> None:
    numbers = count()

    def creates_topic() -> bool:
        (created,) = admin.create_topics([NewTopic(f"t{next(numbers)}", 1)]).values()
        return created.exception() is None

    with CuteCluster(tmp_path) as cluster:
        leader = cluster.leader
        admin = AdminClient(settings(URL(cluster.urls[cluster.nodes.index(leader)])))
        until_blocking(creates_topic)
        cluster.partition([leader])
        until_blocking(creates_topic)


async def test_queued_requests_share_the_wait_for_a_leader(
    cluster: list[Node], monkeypatch: Any
) -> None:
    """Waiting for each in turn would take twice the deadline."""
    node = cluster[0]
    for other in cluster[1:]:
        await other.stop()
    monkeypatch.setattr(fitness, "ELECTIONS", 0)
    monkeypatch.setattr(broker, "_CONFIRM_S", 0)
    await until(lambda: node.context.fitness.is_cut_off)
    async with kafka(node.config.http) as end, asyncio.timeout(DEADLINE_S):
        requests = REQUESTS[:2] * int(DEADLINE_S / broker._LEADER_S)
        wants = {"wants_cluster_operations": False, "wants_operations": False}
        sent = [end.send(name, version, **wants, **fields) for name, version, fields in requests]
        responses = [await end.answer(each) for each in sent]
    assert {response["controller"] for response in responses[::2]} == {-1}


@pytest.mark.real
async def test_lost_majority_closes_connections_only_if_its_hosts_are_silent(
    tmp_path: Path,
) -> None:
    with CuteCluster(tmp_path) as cluster:
        url = create_stream(cluster)
        for node in cluster.nodes[1:]:
            cluster.pause(node)
        until_blocking(lambda: is_unfit(url))
        async with kafka((url.host, url.port)) as end:
            await until(lambda: is_closed_at(end, "Metadata", 7, TOPIC))
        async with kafka((url.host, url.port), "librdkafka") as end:
            await asyncio.sleep(GRACE_S)
            listed = await end.ask("Metadata", 7, **TOPIC)
            assert (len(listed["brokers"]), one(listed["topics"])["leader"]) == (3, -1)
            await end.until_closed()

        for node in cluster.nodes[1:]:
            cluster.kill(node)

        async def stays_open(*requests: tuple[str, int, dict[str, Any]]) -> bool:
            async with kafka((url.host, url.port), "librdkafka") as end:
                await asyncio.sleep(GRACE_S)
                return not any([await is_closed_at(end, *asked) for asked in requests])

        await until(lambda: stays_open(*REQUESTS[:2]))
        began = time.monotonic()
        listed = confluent_kafka.Producer(settings(url)).list_topics("s", DEADLINE_S)
        assert listed.topics["s"].partitions[0].leader == -1
        assert time.monotonic() - began >= 1  # quick responses would use up kafkajs's retries
        async with kafka((url.host, url.port)) as end:

            async def omits_dead_nodes() -> bool:
                return len((await end.ask("Metadata", 7, **TOPIC))["brokers"]) == 1

            await until(omits_dead_nodes)

        cluster.restart(cluster.nodes[0])  # it forgets the URLs of the others
        until_blocking(lambda: is_unfit(url))
        assert await stays_open(REQUESTS[1])


@pytest.mark.parametrize(
    ("others", "voters", "is_standing_copy", "expected"),
    [
        ("silent silent", 3, False, True),
        ("not_ready ready", 3, False, True),
        ("not_ready silent", 3, False, False),
        ("silent", 2, False, False),
        ("not_ready silent silent silent", 5, False, True),
        ("not_ready not_ready silent silent", 5, False, False),
        ("silent silent silent", 3, True, False),
        ("ready silent silent", 3, True, True),
    ],
)
def test_others_may_have_a_leader_if_one_is_ready_or_a_majority_is_silent(
    others: str, voters: int, is_standing_copy: bool, expected: bool
) -> None:
    assert may_have_leader(others.split(), voters, is_standing_copy=is_standing_copy) == expected


@pytest.fixture
async def alone(cluster: list[Node], monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node without a leader, to which the other voters are silent. It has the stream `s`."""

    async def silent(*_: object) -> str:
        return "silent"

    node = cluster[1]
    await cluster[0].create("s")
    await node.replica.reads.barrier(timeout_s=DEADLINE_S)
    monkeypatch.setattr(PeerProbes, "_probe", silent)
    monkeypatch.setattr(fitness, "ELECTIONS", 0)
    monkeypatch.setattr(binary_connection, "GRACE_S", 0)
    drop_traffic_to(cluster, node, monkeypatch)
    monkeypatch.setattr(type(node.replica.status), "leader_id", None)  # spares the election timeout
    async with kafka(node.config.http) as end:
        await until(lambda: is_closed_at(end, *REQUESTS[0]))
    return node


async def leader_at(end: KafkaEnd) -> int:
    response = await end.ask("Metadata", 7, **TOPIC)
    assert (response["controller"], len(response["brokers"])) == (-1, 3)
    partition = one(response["topics"])
    assert partition["error"] == (LEADER_NOT_AVAILABLE if partition["leader"] < 0 else 0)
    return partition["leader"]


async def test_only_producers_and_consumers_get_referrals(alone: Node, monkeypatch: Any) -> None:
    address, others = alone.config.http, {1, 2, 3} - {int(alone.config.id[1:])}
    monkeypatch.setattr(referrals, "REFERRING_S", referrals.PERIOD_S)
    async with kafka(address) as end:
        assert await leader_at(end) == -1
    for name, version, fields in ("Produce", 7, PRODUCE), ("Fetch", 4, FETCH), REQUESTS[1]:
        async with kafka(address) as end:
            await end.ask(name, version, **fields)
            assert await leader_at(end) in others
            assert (await end.ask("FindCoordinator", 3, name="g"))["id"] in others
            assert one((await end.ask("Metadata", 7, topics=None))["topics"])["leader"] == -1
            await end.until_closed()  # a consumer of a pattern would stay forever

    monkeypatch.setattr(referrals, "REFERRING_S", 0)
    async with kafka(address, "kafka-python") as end:
        assert (await end.ask("FindCoordinator", 3, name="g"))["id"] == -1
        assert [await leader_at(end), await leader_at(end)] == [-1, -1]
        missing = await end.ask("Metadata", 7, topics=[{"name": "new"}], may_create=True)
        assert missing["topics"][0]["error"] == LEADER_NOT_AVAILABLE
        await end.until_closed()


async def test_pattern_consumer_that_a_close_would_end_is_referred(
    alone: Node, monkeypatch: Any
) -> None:
    async def listed_leader(*, as_admin: bool = False) -> int:
        wants = {"wants_cluster_operations": as_admin, "wants_operations": as_admin}
        return one((await end.ask("Metadata", 8, topics=None, **wants))["topics"])["leader"]

    monkeypatch.setattr(referrals, "REFERRING_S", referrals.PERIOD_S)
    for software in "kafka-python", "librdkafka":
        async with kafka(alone.config.http, software) as end:
            assert await listed_leader() == -1
        async with kafka(alone.config.http, software) as end:
            await end.ask("Fetch", 4, **FETCH)
            assert await listed_leader() > 0
            assert await listed_leader(as_admin=True) == -1
            await end.until_closed()


async def test_admin_client_that_seeks_the_controller_is_closed(alone: Node) -> None:
    async with kafka(alone.config.http, "kafka-python") as end:
        await end.ask("FindCoordinator", 3, name="g")
        assert (await end.ask("Metadata", 7, topics=[]))["controller"] == -1
        assert await is_closed_at(end, "Metadata", 7, {"topics": []})


async def test_connection_closes_after_not_controller(alone: Node) -> None:
    async with kafka(alone.config.http, "confluent-kafka-python") as end:
        deleted = await end.ask("DeleteTopics", 4, names=["s"], timeout_ms=1000)
        assert deleted["topics"][0]["error"] == NOT_CONTROLLER
        await end.until_closed()


async def test_connection_closes_after_its_referrals_unless_that_ends_a_consumer(
    alone: Node, monkeypatch: Any
) -> None:
    """The other voters may elect a leader later, and the client would keep asking this node."""
    monkeypatch.setattr(referrals, "REFERRING_S", 0)
    for software, work, asked, closes in (
        ("confluent-kafka-python", ("Fetch", 4, FETCH), REQUESTS[0], True),
        ("confluent-kafka-python", ("Fetch", 4, FETCH), REQUESTS[1], True),
        ("librdkafka", ("Produce", 7, PRODUCE), REQUESTS[0], True),
        ("librdkafka", ("Fetch", 4, FETCH), REQUESTS[0], False),
    ):
        async with kafka(alone.config.http, software) as end:
            assert not await is_closed_at(end, *work)
            assert (await is_closed_at(end, *asked) or await is_closed_at(end, *asked)) == closes


async def test_referrals_allow_for_quirks(alone: Node, monkeypatch: Any) -> None:
    monkeypatch.setattr(referrals, "REFERRING_S", referrals.PERIOD_S)
    monkeypatch.setattr(referrals, "_EACH_S", 0.07)
    async with kafka(alone.config.http) as end:
        await end.ask("Fetch", 4, **FETCH)
        first = await leader_at(end)

        async def names_another() -> bool:
            return await leader_at(end) != first

        await until(names_another)
    async with kafka(alone.config.http, "librdkafka") as end:
        await end.ask("Fetch", 4, **FETCH)
        await end.ask("Metadata", 7, topics=[])
        (only,) = {await leader_at(end) for _ in range(6)}
        assert only > 0
    async with kafka(alone.config.http, "librdkafka") as end:
        assert await is_closed_at(end, *REQUESTS[1])
    async with kafka(alone.config.http) as end:
        assert (
            one((await end.ask("ListOffsets", 1, **LIST_OFFSETS))["topics"])["error"] == NOT_LEADER
        )
        await end.ask("ApiVersions", 0)  # as aiokafka does
        assert await is_closed_at(end, "ListOffsets", 1, LIST_OFFSETS)


async def test_follower_lists_offsets_of_all_acknowledged_records(cluster: list[Node]) -> None:
    await cluster[0].create("s")
    await cluster[0].append("s", "x")
    async with kafka(cluster[1].config.http) as end:

        async def listed() -> dict[str, Any] | None:
            partition = one((await end.ask("ListOffsets", 1, **LIST_OFFSETS))["topics"])
            return None if partition["error"] == NOT_LEADER else partition

        assert (await until(listed))["offset"] == 1


async def test_metadata_waits_for_a_lone_node_to_bootstrap(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(broker, "_CONFIRM_S", 0)
    monkeypatch.setattr("cute_logger.node.requests.reads.freshness._START_S", DEADLINE_S)
    async with (
        serving(node_config(tmp_path, bootstrap_wait=2000)) as node,
        kafka(node.config.http) as end,
    ):
        sent = end.send("Metadata", 7, topics=[{"name": "new"}], may_create=True)
        await node.recover()
        assert one((await end.answer(sent))["topics"])["leader"] == 1
