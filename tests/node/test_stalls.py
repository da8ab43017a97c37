"""A write that has waited through a stall does not touch a stream that has changed since.

The nodes share one event loop, so a node stalls by missing a tick while its sockets are not read.
"""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.common.attempts import IF_STREAM_ID_HEADER
from cute_logger.node.frames.append_call import ROUTE as FRAMED_APPEND
from cute_logger.node.http.forward import Forwarder
from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.node.requests import stalls
from cute_logger.node.stream_settings import complete_stream_config
from cute_logger.replication.api.reads import Reads
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.runtime import clock
from support.certificates import certified, settings_of
from support.kafka import kafka, of
from support.waiting import DEADLINE_S, until
from support.write_routes import Encoded, Sender, encode, post

from .kafka.test_late_requests import Till

pytestmark = pytest.mark.slow

NOT_LEADER, NOT_COORDINATOR, LEADER_NOT_AVAILABLE, NOT_CONTROLLER = 6, 16, 5, 41
UNKNOWN_TOPIC, TOPIC_EXISTS = 3, 36
TIMEOUT = {"timeout_ms": 60_000}


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no node notice the stalls of a busy machine, or give up catching up."""
    monkeypatch.setattr(stalls, "STALL_S", float("inf"))
    monkeypatch.setattr("cute_logger.node.http.late_writes.LEVEL_TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr("cute_logger.node.kafka.late_forwards._METADATA_TIMEOUT_S", DEADLINE_S)


def miss_tick(node: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stalls, "STALL_S", -1e-9)
        node.context.stalls.tick()
    node.context.stalls.tick()


@contextmanager
def not_reading(node: Any) -> Iterator[list[stalls.ConnectionInput]]:
    inputs = list(node.context.stalls.inputs)
    for each in inputs:
        each._transport.pause_reading()
    try:
        yield inputs
    finally:
        for each in inputs:
            each._transport.resume_reading()


def is_waiting(source: stalls.ConnectionInput) -> bool:
    return not source._transport.is_closing() and source._has_unread_bytes()


class Stall:
    """A node whose open connections are not read."""

    def __init__(self, node: Any, inputs: list[stalls.ConnectionInput]) -> None:
        self._node = node
        self._inputs = inputs

    async def begin(self, count: int = 1) -> None:
        """Stall, once requests wait in `count` sockets."""
        await until(lambda: sum(map(is_waiting, self._inputs)) >= count)
        miss_tick(self._node)


@asynccontextmanager
async def stalling(node: Any) -> AsyncIterator[Stall]:
    await node.replica.reads.barrier(timeout_s=DEADLINE_S)
    with not_reading(node) as inputs:
        yield Stall(node, inputs)


async def create(leader: Any, name: str = "orders", partitions: int = 1) -> None:
    await leader.replica.writes.create_stream(
        name, complete_stream_config({}), partitions=partitions, timeout_s=DEADLINE_S
    )


async def delete(leader: Any, name: str = "orders") -> None:
    await leader.replica.writes.delete_stream(name, timeout_s=DEADLINE_S)


async def recreate(leader: Any, name: str = "orders", partitions: int = 1) -> None:
    await delete(leader, name)
    await create(leader, name, partitions)


def http(method: str, path: str, body: object = None, headers: str = "") -> Encoded:
    sent = post(path, b"" if body is None else json.dumps(body).encode(), headers=headers)
    return sent._replace(data=sent.data.replace(b"POST", method.encode(), 1))


@asynccontextmanager
async def connected(node: Any, tls: ssl.SSLContext | None = None) -> AsyncIterator[Sender]:
    """An HTTP connection that the node has accepted."""
    with closing(Sender(node.config.http, tls)) as sender:
        assert await sender.ask(http("GET", "/livez"))
        yield sender


async def status_of(sender: Sender, request: Encoded) -> int:
    await sender.send(request)
    return await sender.status(request)


RECORDS = {"records": [{"value": "late"}]}
COMMIT = {"group": "billing", "stream": "orders@1", "offset": 0}
WRITES = {
    "setting": http("PATCH", "/v1/streams/orders", {"config": {"retention.ms": 60_000}}),
    "trim": http("POST", "/v1/streams/orders@0/trim", {"before": 0}),
    "index": http("PUT", "/v1/streams/orders/indexes/by-key", {"kind": "bloom", "on": "key"}),
    "append to a topic": http("POST", "/v1/streams/orders/records", RECORDS),
    "append to a partition": http("POST", "/v1/streams/orders@1/records", RECORDS),
    "creating append": http("POST", "/v1/streams/orders@0/records?create=1", RECORDS),
    "large append": encode("json", "orders", ["x" * 70_000]),
    "plain body": encode("plain", "orders", ["late"]),
    "log lines": encode("lines", "orders", ["late"]),
    "otlp": encode("otlp", "orders", ["late"]),
    "transaction": encode("transactions", "orders@0", ["late"]),
    "commit in a transaction": http("POST", "/v1/tx", {"commits": [COMMIT]}),
    "commit": http("PUT", "/v1/groups/billing/streams/orders@0/offset", {"offset": 0}),
    "attempt": http(
        "POST", "/v1/streams/orders@0/trim", {"before": 0}, "Cute-Attempt: abcdefgh 1\r\n"
    ),
}


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_http_writes_are_refused_for_a_recreated_topic_and_their_retries_are_not(cluster, at):
    leader, node = cluster[0], cluster[at]
    await create(leader, partitions=2)
    for name, request in WRITES.items():
        async with connected(node) as sender:
            async with stalling(node) as stall:
                await sender.send(request)
                await stall.begin()
                await recreate(leader, partitions=2)
            assert await sender.status(request) == 503, name
            assert leader.replica.reads.stream("orders").high_watermark == 0, name
            assert await status_of(sender, request) in (200, 201, 428), name


@pytest.mark.quick
async def test_deletion_is_refused_with_its_cause(node):
    await node.create("orders")
    async with stalling(node) as stall:
        deleting = asyncio.create_task(node.refused("DELETE", "/v1/streams/orders", "not_ready"))
        await stall.begin()
        await recreate(node)
    problem = await deleting
    assert problem["reason"] == "late_request"
    assert "stream orders may have been created since" in problem["detail"]
    await node.call("DELETE", "/v1/streams/orders", status=204)


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_deleted_stream_is_not_brought_back(cluster, at):
    leader, node = cluster[0], cluster[at]
    creations = (WRITES["creating append"], WRITES["otlp"], http("PUT", "/v1/streams/orders", {}))
    for request in creations:
        async with connected(node) as sender:
            async with stalling(node) as stall:
                await sender.send(request)
                await stall.begin()
                await create(leader)  # by the request's retry at another node
                await delete(leader)
            assert await sender.status(request) == 503
            assert not leader.replica.reads.partitions("orders")


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_harmless_writes_proceed(cluster, at):
    leader, node = cluster[0], cluster[at]
    await create(leader, partitions=2)
    await create(leader, "other")
    harmless = [
        *WRITES.values(),
        http("POST", "/v1/streams/first/records?create=1", RECORDS),
        encode("lines", "first-logs", ["creates, and then appends"]),
        http("PUT", "/v1/streams/other", {}),
    ]
    for request in harmless:
        async with connected(node) as sender:
            async with stalling(node) as stall:
                await sender.send(request)
                await stall.begin()
                await recreate(leader, "other")
            assert await sender.status(request) in (200, 201, 428), request.data[:80]


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_http_writes_that_remove_nothing_reach_a_topic_that_replaces_none(cluster, at):
    leader, node = cluster[0], cluster[at]
    removals = {
        "deletion": http("DELETE", "/v1/streams/orders"),
        "deletion of an index": http("DELETE", "/v1/streams/orders/indexes/by-key"),
        **{name: WRITES[name] for name in ("setting", "trim", "attempt")},
    }
    others = {"partitioner": http("POST", "/v1/streams/orders/partitioner")}
    for name, request in (WRITES | others | removals).items():
        async with connected(node) as sender:
            async with stalling(node) as stall:
                await sender.send(request)
                await stall.begin()
                await create(leader, partitions=2)
            expected = [503] if name in removals else [200, 201]
            assert await sender.status(request) in expected, name
        await delete(leader)


async def test_idle_and_new_connections_are_not_doubted(node):
    async with connected(node) as idle:
        miss_tick(node)
        await create(node)
        assert await idle.ask(WRITES["append to a topic"])
    with closing(Sender(node.config.http)) as new:
        assert await new.ask(WRITES["append to a topic"])


async def test_request_that_follows_a_response_is_not_doubted(node, monkeypatch):
    """A stall within an iteration of the event loop lets a response overtake the next tick."""
    async with connected(node) as sender:
        monkeypatch.setattr(node.context.stalls, "tick", lambda: None)
        apply = node.replica.reads.changes.on_applied

        def stall_and_apply() -> None:
            if node.replica.reads.partitions("orders"):
                monkeypatch.setattr(node.replica.reads.changes, "on_applied", apply)
                node.context.stalls._stalls_at = clock.now() - 1e-6
            apply()

        monkeypatch.setattr(node.replica.reads.changes, "on_applied", stall_and_apply)
        assert await status_of(sender, http("PUT", "/v1/streams/orders", {})) == 201
        assert await status_of(sender, WRITES["append to a topic"]) == 200


@pytest.mark.real
async def test_connections_that_were_not_accepted_yet_are_doubted(node, monkeypatch):
    await create(node)
    # The node accepts them at once, so any real recreation would come too late.
    monkeypatch.setattr(node.replica.reads.changes, "was_replaced", lambda *_: True)
    request, address = WRITES["append to a topic"], node.config.http
    senders = [Sender(address) for _ in range(40)]  # more than one round of accepts
    for sender in senders:
        sender._socket = socket.create_connection(address)  # it blocks the node
        sender._socket.sendall(request.data)
        sender._socket.setblocking(False)
    miss_tick(node)
    for sender in senders:
        with closing(sender):
            assert await sender.status(request) == 503
    with closing(Sender(address)) as later:
        assert await later.ask(request)


@pytest.mark.real
async def test_all_pipelined_requests_are_doubted(start_node, tmp_path):
    certified(tmp_path / "certs", "n1")
    node = await start_node(**settings_of(tmp_path / "certs", "n1"))
    await create(node)
    tls = ssl.create_default_context(cafile=tmp_path / "certs" / "ca.pem")
    request = encode("json", "orders", ["x" * 1000])
    async with connected(node, tls) as sender:
        async with stalling(node) as stall:
            await sender.send(request._replace(data=request.data * 50))
            await stall.begin()
            await recreate(node)
        assert {await sender.status(request) for _ in range(50)} == {503}
        assert await sender.ask(request)


async def test_request_that_had_begun_is_doubted(cluster, monkeypatch):
    leader, follower, _ = cluster
    await create(leader)
    send = Forwarder._send_watched

    async def stall_first(*arguments: Any) -> Any:
        miss_tick(follower)
        await recreate(leader)
        return await send(*arguments)

    monkeypatch.setattr(Forwarder, "_send_watched", stall_first)
    await follower.refused("DELETE", "/v1/streams/orders", "not_ready")


async def test_node_that_cannot_catch_up_refuses_only_what_needs_it(node, monkeypatch):
    async def fail(*_: object, timeout_s: float) -> int:
        raise NoLeader("no leader")

    await create(node)
    named = f"{IF_STREAM_ID_HEADER}: {node.replica.reads.stream('orders').id}\r\n"
    for request, status in (
        (WRITES["trim"], 503),
        (http("POST", "/v1/streams/orders/trim", {"before": 0}, named), 200),
        (http("POST", "/v1/producers", {}), 200),
    ):
        async with connected(node) as sender:
            with monkeypatch.context() as patch:
                async with stalling(node) as stall:
                    await sender.send(request)
                    await stall.begin()
                    patch.setattr(Reads, "barrier", fail)
                assert await sender.status(request) == status


async def test_deletion_of_a_group_spares_its_offsets_in_a_new_stream(node):
    async def commit() -> None:
        async with connected(node) as other:
            assert await other.ask(WRITES["commit"])

    await create(node)
    await commit()
    request = http("DELETE", "/v1/groups/billing")
    async with connected(node) as sender, kafka(node.config.http, "librdkafka") as end:
        async with stalling(node) as stall:
            await sender.send(request)
            sent = end.send("DeleteGroups", groups=["billing"])
            await stall.begin(2)
            await recreate(node)
            await commit()
        assert await sender.status(request) == 503
        assert errors(await end.answer(sent)) == {NOT_COORDINATOR}
    await node.call("GET", "/v1/groups/billing", status=200)


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_resend_is_refused_only_if_its_destination_may_be_replaced(node, is_replaced):
    await create(node, "orders.dead")
    request = http("POST", "/v1/streams/orders.dead/resend", {"offset": 0})
    async with connected(node) as sender:
        async with stalling(node) as stall:
            await sender.send(request)
            await stall.begin()
            await create(node)
            if is_replaced:
                await recreate(node)
        assert (await sender.status(request) == 503) == is_replaced


@pytest.mark.parametrize("route", ["frames", "kafka"])
async def test_binary_appends_reach_a_stream_that_replaces_none(node, route):
    request = encode(route, "orders", ["a"])
    await create(node, "other")
    with closing(Sender(node.config.http)) as sender:
        assert await sender.ask(encode(route, "other", ["a"]))
        async with stalling(node) as stall:
            await sender.send(request._replace(data=request.data * 3))
            await stall.begin()
            await create(node)
        assert [await sender.status(request) for _ in range(3)] == [200] * 3
    assert node.replica.reads.stream("orders").high_watermark == 3


@pytest.mark.parametrize(("route", "refusal"), [("frames", 503), ("kafka", NOT_LEADER)])
async def test_binary_appends_are_refused_only_for_a_recreated_stream(node, route, refusal):
    request = encode(route, "orders", ["a"])
    await create(node)
    await create(node, "other")
    with closing(Sender(node.config.http)) as sender:
        assert await sender.ask(request)
        for recreated, status in (("other", 200), ("orders", refusal)):
            async with stalling(node) as stall:
                await sender.send(request._replace(data=request.data * 3))
                await stall.begin()
                await recreate(node, recreated)
            assert [await sender.status(request) for _ in range(3)] == [status] * 3
        assert await sender.ask(request)
    assert node.replica.reads.stream("orders").high_watermark == 1


async def test_relayed_append_is_refused_at_the_leader_only_for_a_recreated_stream(
    cluster, monkeypatch
):
    leader, follower, _ = cluster
    await create(leader)
    request = WRITES["append to a topic"]
    async with connected(follower) as sender:

        async def is_relayed() -> bool:
            return await sender.ask(request) and any(each._moves for each in leader.server.relays)

        await until(is_relayed)
        async with stalling(leader) as stall:
            await sender.send(request)
            await stall.begin()
            await recreate(leader)
        assert await sender.status(request) == 503
        assert await sender.ask(request)

        # A follower relays only to streams that it knows, so they cannot be created in the stall.
        await create(leader, "topic", partitions=2)
        await follower.replica.reads.barrier(timeout_s=DEADLINE_S)
        monkeypatch.setattr(leader.replica.reads.changes, "was_created", lambda *_: True)
        keyed = http("POST", "/v1/streams/topic/records", {"records": [{"key": "k", "value": ""}]})
        for each in request, keyed:  # an append to a topic waits in a backlog
            async with stalling(leader) as stall:
                await sender.send(each)
                await stall.begin()
            assert await sender.status(each) == 200


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_python_client_retries_calls_that_share_a_request(node, is_replaced):
    await create(node)
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:

        async def uses_frames() -> bool:
            await log.produce("orders", b"first")
            return bool(node.context.traffic.requests[(*FRAMED_APPEND, "2xx")])

        await until(uses_frames)
        async with stalling(node) as stall:
            calls = asyncio.gather(*(log.produce("fresh", b"%d" % each) for each in range(8)))
            await stall.begin()
            await create(node, "fresh")
            if is_replaced:
                await recreate(node, "fresh")
        assert sorted(receipt.first_offset for receipt in await calls) == list(range(8))
        assert bool(node.context.traffic.requests[(*FRAMED_APPEND, "5xx")]) == is_replaced


# ---- Kafka's other requests


def errors(response: object) -> set[int]:
    """Return the error codes in a response, at any depth."""
    if isinstance(response, list):
        return set().union(*map(errors, response))
    if not isinstance(response, dict):
        return set()
    return ({response.get("error", 0)} - {0}) | errors(list(response.values()))


SETTING = {"name": "retention.ms", "value": "60000", "operation": 0}
RESOURCES = {"resources": [{"type": 2, "name": "orders", "settings": [SETTING]}]}
FORWARDED = {
    "DeleteTopics": {"topics": [{"name": "orders", "id": NO_ID}], **TIMEOUT},
    "CreatePartitions": {"topics": [{"name": "orders", "partition_count": 2}], **TIMEOUT},
    "AlterConfigs": RESOURCES,
    "IncrementalAlterConfigs": RESOURCES,
}
OFFSETS = of("orders", offset=0, leader_epoch=-1, metadata="")
NO_MEMBER = {"generation": -1, "member": "", "instance": None}
ON_LEADER = {
    "DeleteRecords": ({"topics": of("orders", offset=-1), **TIMEOUT}, NOT_LEADER),
    "OffsetCommit": ({"group": "g", **NO_MEMBER, "topics": OFFSETS}, NOT_COORDINATOR),
    "OffsetDelete": ({"group": "g", "topics": of("orders")}, NOT_COORDINATOR),
}


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_kafka_changes_are_refused_only_for_a_recreated_topic(cluster, at):
    leader, node = cluster[0], cluster[at]
    requests = {name: (fields, NOT_CONTROLLER) for name, fields in FORWARDED.items()}
    await create(leader, "other")
    async with kafka(node.config.http, "librdkafka") as end:
        for name, (fields, error) in (requests | (ON_LEADER if node is leader else {})).items():
            for recreated, expected in (("orders", {error}), ("other", set())):
                if leader.replica.reads.partitions("orders"):
                    await delete(leader)
                await create(leader)
                await end.ask("OffsetCommit", **ON_LEADER["OffsetCommit"][0])
                async with stalling(node) as stall:
                    sent = end.send(name, **fields)
                    await stall.begin()
                    await recreate(leader, recreated)
                assert errors(await end.answer(sent)) == expected, name
                if expected:
                    assert not errors(await end.ask(name, **fields)), name


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_kafka_settings_reach_a_new_topic_that_replaces_none(cluster, at):
    """aiokafka and kafka-python create at the leader, alter at any node, and do not retry."""
    leader, node = cluster[0], cluster[at]
    async with kafka(node.config.http, "aiokafka") as end:
        for name, fields in FORWARDED.items():
            async with stalling(node) as stall:
                sent = end.send(name, **fields)
                await stall.begin()
                await create(leader)
            expected = set() if name.endswith("AlterConfigs") else {NOT_CONTROLLER}
            assert errors(await end.answer(sent)) == expected, name
            await delete(leader)


NEW_TOPIC = {"partition_count": 1, "replica_count": -1, "assignments": [], "settings": []}
REPLACEMENT = [
    ("DeleteTopics", FORWARDED["DeleteTopics"]),
    ("CreateTopics", {"topics": [{"name": "orders", **NEW_TOPIC}], **TIMEOUT}),
    ("AlterConfigs", RESOURCES),
    ("CreatePartitions", FORWARDED["CreatePartitions"]),
]


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_kafka_requests_are_not_refused_for_their_own_connections_changes(node, is_repeated):
    await create(node)
    async with kafka(node.config.http, "librdkafka") as end:
        async with stalling(node) as stall:
            sent = [end.send(name, **fields) for name, fields in REPLACEMENT]
            await stall.begin()
            if is_repeated:
                await recreate(node)
        found = [errors(await end.answer(each)) for each in sent]
    refused = [{NOT_CONTROLLER}, {TOPIC_EXISTS}, {NOT_CONTROLLER}, {NOT_CONTROLLER}]
    assert found == (refused if is_repeated else [set()] * 4)
    assert len(node.replica.reads.partitions("orders")) == (1 if is_repeated else 2)


async def test_kafka_deletion_of_a_deleted_topic_gets_the_usual_error(node):
    await create(node)
    async with kafka(node.config.http, "librdkafka") as end:
        async with stalling(node) as stall:
            sent = end.send("DeleteTopics", **FORWARDED["DeleteTopics"])
            await stall.begin()
            await delete(node)
        assert errors(await end.answer(sent)) == {UNKNOWN_TOPIC}


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_kafka_does_not_bring_a_deleted_topic_back(cluster, at):
    leader, node = cluster[0], cluster[at]
    topic = {"name": "orders", "id": NO_ID, "partition_count": 1, "replica_count": -1}
    for name, fields, error in (
        (
            "CreateTopics",
            {"topics": [topic | {"assignments": [], "settings": []}], **TIMEOUT},
            NOT_CONTROLLER,
        ),
        ("Metadata", {"topics": [topic], "may_create": True}, LEADER_NOT_AVAILABLE),
    ):
        await create(leader)
        async with kafka(node.config.http, "aiokafka") as end:
            async with stalling(node) as stall:
                sent = end.send(name, **fields)
                await stall.begin()
                await delete(leader)
                await node.replica.reads.barrier(timeout_s=DEADLINE_S)
            assert errors(await end.answer(sent)) == {error}
            assert not leader.replica.reads.partitions("orders")
            assert not errors(await end.ask(name, **fields))


async def test_kafka_transaction_commits_after_its_refused_offsets_are_resent(node):
    await create(node)
    async with kafka(node.config.http, "librdkafka") as end:
        till = await Till.register(end)
        assert (await till.begin(end), await till.add_offsets(end)) == (0, 0)
        async with stalling(node) as stall:
            committing = asyncio.create_task(till.offset(end, 0))
            await stall.begin()
            await recreate(node)
        assert await committing == NOT_COORDINATOR
        assert (await till.offset(end, 0), await till.end(end)) == (0, 0)
