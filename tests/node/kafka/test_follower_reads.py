"""Follower fetching: the leader redirects a consumer to its rack,
and a follower redirects it back."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from kafka import KafkaConsumer, TopicPartition

from cute_logger.node.kafka import follower_reads
from cute_logger.node.kafka.broker import Broker
from cute_logger.node.kafka.follower_reads import REDIRECTS_MAX, can_serve
from cute_logger.node.setting_values import parse_rack
from support.kafka import DEADLINE_S, KafkaEnd, kafka, of, one

from .test_transactions import numbers, registered

pytestmark = pytest.mark.slow

OUT_OF_RANGE, NOT_LEADER, INVALID_REPLICATION_FACTOR, FENCED_LEADER_EPOCH = 1, 6, 38, 74


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the lag limit, so that a busy machine does not count as lagging."""
    monkeypatch.setattr(follower_reads, "LAG_S", DEADLINE_S)


async def fetch(
    end: KafkaEnd, rack: str, offset: int = 0, epoch: int = -1, wait_ms: int = 0
) -> dict[str, Any]:
    topics = of("orders", offset=offset, leader_epoch=epoch, log_start_offset=-1, bytes_max=1000)
    limits = {"wait_ms": wait_ms, "bytes_min": 1, "bytes_max": 1000}
    rest = {"replica": -1, "isolation": 1, "session": 0, "forgotten": []}
    return one((await end.ask("Fetch", 11, topics=topics, rack=rack, **limits, **rest))["topics"])


async def fetch_at(node: Any, rack: str, offset: int = 0, epoch: int = -1) -> dict[str, Any]:
    async with kafka(node.config.http) as end:
        return await fetch(end, rack, offset, epoch)


async def prepared(cluster: list[Any]) -> tuple[Any, Any, str]:
    """Append two records; return the leader, a follower that may serve, and its rack."""
    leader, follower, _ = cluster
    await leader.create("orders")
    await leader.append("orders", "a", "b")
    await leader.until(lambda: leader.server.broker.followers_for(follower.config.id))
    return leader, follower, follower.config.id


def cut_off(cluster: list[Any], node: Any, patch: pytest.MonkeyPatch) -> None:
    """Drop what the others send to `node`, and make its read barriers time out at once."""
    for other in cluster:
        if (link := other.replica._peers.outbound.get(node.config.id)) is not None:
            patch.setattr(link.transport, "write", lambda _: None)
    patch.setattr(follower_reads, "LAG_S", 0.01)


async def test_leader_sends_a_consumer_to_the_follower_in_its_rack(cluster: list[Any]) -> None:
    leader, follower, rack = await prepared(cluster)
    sent = await fetch_at(leader, rack)
    assert (sent["error"], sent["replica"], sent["high_watermark"]) == (0, int(rack[1:]), 2)
    assert not sent["records"]
    served = await fetch_at(follower, rack)
    assert (served["error"], served["replica"]) == (0, -1)
    for other in ("", leader.config.id, "elsewhere"):
        assert await fetch_at(leader, other) == served
        assert (await fetch_at(follower, other))["error"] == NOT_LEADER

    async with kafka(follower.config.http) as end:
        brokers = (await end.ask("Metadata", 7, topics=[], may_create=False))["brokers"]
        assert {each["id"]: each["rack"] for each in brokers} == {1: "n1", 2: "n2", 3: "n3"}
        resource = {"type": 4, "name": "3", "settings": ["broker.rack"]}
        asked = {"resources": [resource], "wants_synonyms": False, "wants_help": False}
        (told,) = (await end.ask("DescribeConfigs", **asked))["resources"]
        assert [each["value"] for each in told["settings"]] == ["n3"]

    async with kafka(leader.config.http) as end:  # this consumer never gets to the follower
        replicas = [(await fetch(end, rack))["replica"] for _ in range(REDIRECTS_MAX + 2)]
        assert replicas == [sent["replica"]] * REDIRECTS_MAX + [-1, -1]


async def test_only_the_leader_reports_a_bad_position(cluster: list[Any]) -> None:
    leader, follower, rack = await prepared(cluster)
    await leader.replica.writes.trim("orders", 1, timeout_s=DEADLINE_S)
    epoch = leader.server.broker.topics.leader_epoch("orders")
    for *position, error in (
        (0, -1, OUT_OF_RANGE),
        (3, epoch, OUT_OF_RANGE),
        (1, 1, FENCED_LEADER_EPOCH),
    ):
        assert (await fetch_at(follower, rack, *position))["error"] == NOT_LEADER
        assert (await fetch_at(leader, rack, *position))["error"] == error
    assert (await fetch_at(follower, rack, 1, epoch + 1))["error"] == NOT_LEADER
    assert (await fetch_at(follower, rack, 1, epoch))["error"] == 0


async def test_follower_shows_a_transaction_only_once_it_commits(cluster: list[Any]) -> None:
    leader, follower, rack = await prepared(cluster)
    async with kafka(leader.config.http) as producer, kafka(follower.config.http) as consumer:
        who = await registered(producer)
        assert await numbers(producer, who) == [0, 0, 0, 0]
        found = await fetch(consumer, rack, 2)
        assert (found["error"], found["stable_offset"], len(found["records"])) == (0, 2, 0)
        waiting = asyncio.create_task(fetch(consumer, rack, 2, wait_ms=60_000))
        assert (await producer.ask("EndTxn", **who, commits=True))["error"] == 0
        found = await waiting
        assert (found["stable_offset"], bool(found["records"])) == (3, True)


async def test_follower_that_is_cut_off_sends_its_consumers_back(
    cluster: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower, rack = await prepared(cluster)
    epoch = leader.server.broker.topics.leader_epoch("orders")
    monkeypatch.setattr(follower_reads, "CONFIRMED_S", DEADLINE_S)
    async with kafka(follower.config.http) as end:
        assert (await fetch(end, rack, 0, epoch))["error"] == 0
        cut_off(cluster, follower, monkeypatch)
        await leader.append("orders", "c")
        assert (await fetch(end, rack, 0, epoch))["high_watermark"] == 2
        assert (await fetch(end, rack, 0))["error"] == NOT_LEADER, "it has no epoch to go by"
        waiting = asyncio.create_task(fetch(end, rack, 2, epoch, wait_ms=60_000))
        await follower.until(lambda: follower.replica.reads._change_waiters)
        monkeypatch.setattr(follower_reads, "CONFIRMED_S", 0)
        assert (await waiting)["error"] == NOT_LEADER
        await follower.until(lambda: follower.replica.status.leader_id is None)
        with pytest.raises(asyncio.IncompleteReadError):  # so that it asks another node
            await end.ask("Metadata", 7, topics=[], may_create=False)
    await leader.until(lambda: not leader.server.broker.followers_for(rack))


async def test_kafka_python_stays_at_a_follower_until_it_is_sent_back(cluster: list[Any]) -> None:
    """kafka-python forgets its follower after any response that names none,
    but not after an error."""
    leader, follower, rack = await prepared(cluster)
    partition, values = TopicPartition("orders", 0), []

    def read_until(value: str) -> int | None:
        deadline = time.monotonic() + DEADLINE_S
        while value not in values:
            assert time.monotonic() < deadline, values
            values.extend(each.value.decode() for each in consumer.poll(100).get(partition, []))
        return consumer._subscription.assignment[partition].preferred_read_replica()

    address = "{}:{}".format(*leader.config.http)
    settings = {"client_rack": rack, "auto_offset_reset": "none", "fetch_max_wait_ms": 50}
    consumer = await asyncio.to_thread(KafkaConsumer, bootstrap_servers=address, **settings)
    try:
        consumer.assign([partition])
        consumer.seek(partition, 0)
        assert await asyncio.to_thread(read_until, "b") == int(rack[1:])
        await leader.call("PUT", f"/v1/cluster/members/{rack}/drain", status=200)
        await leader.until(lambda: follower.replica.status.is_drained)
        for value in "cd":
            await leader.append("orders", value)
            node = await asyncio.to_thread(read_until, value)
        assert (node, values) == (None, list("abcd"))
    finally:
        await asyncio.to_thread(consumer.close)

    # If it takes this node for the leader, only an error makes it look for the real one.
    async with kafka(follower.config.http, "kafka-python") as end:
        assert [(await fetch(end, rack))["error"] for _ in range(4)] == [0, NOT_LEADER] * 2


async def test_drained_follower_names_the_leader_without_an_error(cluster: list[Any]) -> None:
    """franz-go, kafkajs and librdkafka 2.0 leave a follower only for a preferred replica."""
    leader, follower, rack = await prepared(cluster)
    async with kafka(follower.config.http) as end:
        assert (await fetch(end, rack))["records"]
        waiting = asyncio.create_task(fetch(end, rack, 2, wait_ms=60_000))
        await leader.call("PUT", f"/v1/cluster/members/{rack}/drain", status=200)
        found = await waiting
    assert (found["error"], found["replica"]) == (0, leader.server.broker.id)
    assert not found["records"]


async def test_consumer_that_ignores_not_leader_is_released_to_the_leader(
    cluster: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower, rack = await prepared(cluster)
    expected = [(NOT_LEADER, -1), (0, leader.server.broker.id)]

    async def twice(rack: str, offset: int) -> list[tuple[int, int]]:
        async with kafka(follower.config.http) as end:
            found = [await fetch(end, rack, offset) for _ in range(2)]
        return [(each["error"], each["replica"]) for each in found]

    assert await twice(rack, 3) == expected, "its offset is out of range"
    assert await twice("elsewhere", 0) == expected, "this node was its leader"
    assert (await fetch_at(follower, rack))["records"]
    cut_off(cluster, follower, monkeypatch)
    assert await twice(rack, 0) == expected, "the follower lags"
    await follower.until(lambda: follower.replica.status.leader_id is None)
    monkeypatch.setattr(follower_reads, "CUT_OFF_MS", 10**9)
    assert await twice(rack, 0) == [(NOT_LEADER, -1)] * 2, "this may be an election"
    monkeypatch.setattr(follower_reads, "CUT_OFF_MS", 0)
    assert await twice(rack, 0) == expected, "the follower is cut off"


async def check_replicas(leader: Any, patch: pytest.MonkeyPatch) -> None:
    """Check the replicas that clients see for three voters and the learner n4."""

    async def replicas(software: str | None) -> tuple[list[int], list[int]]:
        async with kafka(leader.config.http, software) as end:
            told = await end.ask("Metadata", 7, topics=[{"name": "orders"}], may_create=False)
        return one(told["topics"])["replicas"], one(told["topics"])["in_sync"]

    for software in (None, "librdkafka"):
        assert await replicas(software) == ([1, 2, 3], [1, 2, 3])
    for software in ("apache-kafka-java", "kafka-python"):
        assert await replicas(software) == ([1, 2, 3, 4], [1, 2, 3, 4])

    async with kafka(leader.config.http) as end:  # tools copy a topic's replication factor
        for count, error in ((4, 0), (5, INVALID_REPLICATION_FACTOR)):
            topic = {"name": "copy", "partition_count": 1, "replica_count": count}
            topics = [topic | {"assignments": [], "settings": []}]
            told = await end.ask("CreateTopics", topics=topics, timeout_ms=1000, only_check=True)
            assert told["topics"][0]["error"] == error

    # With a voter down, a check against min.insync.replicas must find no replica to spare.
    view = leader.server.broker.cluster
    degraded = view._replace(nodes=[node for node in view.nodes if node.id != 2])
    with patch.context() as inner:
        inner.setattr(Broker, "cluster", degraded)
        assert await replicas("apache-kafka-java") == ([1, 2, 3, 4], [1, 3])


async def test_learner_serves_until_it_is_drained_or_removed(
    cluster: list[Any], joining: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower, rack = await prepared(cluster)
    async with joining(leader.config, "n4", tmp_path) as learner:
        await leader.replica.members.add("n4", learner.config.raft, "learner", timeout_s=60)
        await leader.until(lambda: leader.server.broker.followers_for("n4"))
        await leader.until(lambda: learner.replica.status.ready)
        assert (await fetch_at(leader, "n4"))["replica"] == 4
        assert (await fetch_at(learner, "n4"))["records"]
        await check_replicas(leader, monkeypatch)

        await leader.call("PUT", f"/v1/cluster/members/{rack}/drain", status=200)
        await leader.until(lambda: follower.replica.status.is_drained)
        assert (await fetch_at(leader, rack))["records"]
        assert (await fetch_at(follower, rack))["error"] == NOT_LEADER

        await leader.replica.members.remove("n4", timeout_s=60)
        await leader.until(lambda: not learner.replica.status.is_member)
        assert (await fetch_at(leader, "n4"))["records"]
        assert (await fetch_at(learner, "n4"))["error"] == NOT_LEADER


async def test_rack_is_reported_and_only_a_healthy_node_in_it_is_chosen(start_node: Any) -> None:
    node = await start_node(rack="eu-west-1a")
    (reported,) = (await node.call("GET", "/v1/cluster", status=200))["nodes"]
    assert reported["rack"] == "eu-west-1a"
    well = replace(node.replica.status.cluster().nodes[0], behind_ms=0)
    assert can_serve(well, "eu-west-1a")
    for fault in (
        {"rack": None},
        {"connected": False},
        {"behind_ms": None},
        {"behind_ms": 10**6},
        {"damaged_places": 1},
    ):
        assert not can_serve(replace(well, **fault), "eu-west-1a"), fault


@pytest.mark.parametrize("rack", ["", "a\nb", "a" * 256, 7])
def test_invalid_rack_is_refused(rack: object) -> None:
    with pytest.raises(ValueError, match="expected 1 to 255 printable characters"):
        parse_rack(rack)
