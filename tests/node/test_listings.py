"""Long listings: their encoding, their filters, and callers that are many, slow or gone."""

from __future__ import annotations

import asyncio
import random
import socket
from contextlib import AsyncExitStack

import msgspec
import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.http import routes
from cute_logger.node.kafka import connection as kafka_connection
from cute_logger.node.kafka.protocol.envelope import encode_request
from cute_logger.node.kafka.protocol.messages import MESSAGES
from cute_logger.node.requests.budgets import Budget, ResponseBudget
from cute_logger.node.requests.listings import body, scheduler
from cute_logger.node.requests.listings.body import ListingBody
from cute_logger.replication.state.positions import Position
from support.kafka import kafka
from support.waiting import until

pytestmark = pytest.mark.slow

STREAMS = ["orders", "orders-eu", "orders@1", "orders@2", "stock"]
POSITIONS = {
    "audit": ["stock"],
    "billing": ["orders@0", *STREAMS[1:]],
    "search": ["@orders*", "stock"],
}


@pytest.fixture
async def shop(node):
    await node.call("PUT", "/v1/streams/orders", status=201, json={"partitions": 3})
    for name in ("stock", "orders-eu"):
        await node.create(name)
        index = {"kind": "bloom", "on": "key"}
        await node.call("PUT", f"/v1/streams/{name}/indexes/keys", status=201, json=index)
    for group, streams in POSITIONS.items():
        for stream in streams:
            path = f"/v1/groups/{group}/streams/{stream}/offset"
            await node.call("PUT", path, status=200, json={"offset": 0})
    return node


@pytest.fixture
def tiny_steps(monkeypatch):
    """Make short listings take the paths of long ones."""
    monkeypatch.setattr(body, "PIECE_BYTES", 16)
    for name in (
        "replication.runtime.steps._SORTED_PER_STEP",
        "replication.api.reads._DESCRIBED_PER_STEP",
        "replication.api.groups.AT_A_TIME",
        "replication.api.groups.DESCRIBED_AT_A_TIME",
        "node.http.handlers.groups._POSITIONS_PER_STEP",
        "node.kafka.handlers.positions._OFFSETS_PER_STEP",
        "node.kafka.listings._PARTS_PER_STEP",
    ):
        monkeypatch.setattr(f"cute_logger.{name}", 2)


def positions_of(listing):
    return {
        group["name"]: [position["stream"] for position in group["streams"]]
        for group in listing["groups"]
    }


@pytest.mark.parametrize("form", ["json", "msgpack"])
async def test_http_listings_are_whole_and_sorted(shop, tiny_steps, form):
    async def get(path):
        headers = {"Accept": f"application/{form}"}
        async with shop.http.get(shop.url(path), headers=headers) as response:
            return getattr(msgspec, form).decode(await response.read())

    singly = [await get(f"/v1/streams/{name}") for name in STREAMS]
    assert await get("/v1/streams") == {"streams": singly}
    groups = await get("/v1/groups")
    assert list(positions_of(groups).items()) == list(POSITIONS.items())
    assert len({tuple(group) for group in groups["groups"]}) == 1  # long ones have all fields
    assert (await get("/v1/indexes"))["streams"].keys() == {"stock", "orders-eu"}


async def test_kafka_listings_are_whole(shop, tiny_steps):
    async with kafka(shop.config.http) as end:
        for version in (1, 12):
            asked = {"topics": None, "may_create": False, "wants_operations": False}
            topics = (await end.ask("Metadata", version, **asked))["topics"]
            counts = [(topic["name"], len(topic["partitions"])) for topic in topics]
            assert counts == [("orders", 3), ("orders-eu", 1), ("stock", 1)]
        assert [each["group"] for each in (await end.ask("ListGroups"))["groups"]] == [*POSITIONS]
        wanted = [{"group": name, "topics": None} for name in ("billing", "none", "search")]
        fetched = await end.ask("OffsetFetch", 8, groups=wanted, only_stable=True)
    assert [
        [(topic["name"], len(topic["partitions"])) for topic in group["topics"]]
        for group in fetched["groups"]
    ] == [counts, [], [("stock", 1)]]


@pytest.mark.parametrize("version", [1, 7])
async def test_offsets_of_many_partitions_are_whole(shop, tiny_steps, version):
    await shop.append("orders@1", "value")
    partitions = [{"index": index, "leader_epoch": -1, "timestamp": -1} for index in range(200)]
    topics = [{"name": name, "partitions": partitions} for name in ("orders", "stock")]
    async with kafka(shop.config.http) as end:
        together = await end.ask("ListOffsets", version, replica=-1, isolation=0, topics=topics)
        for topic, listed in zip(topics, together["topics"], strict=True):
            alone = await end.ask("ListOffsets", version, replica=-1, isolation=0, topics=[topic])
            assert alone["topics"] == [listed]
    assert together["topics"][0]["partitions"][1]["offset"] == 1


async def test_long_kafka_requests_are_parsed_in_separate_iterations(node, monkeypatch):
    parse_request = kafka_connection.parse_request
    in_iteration = []
    counts = []

    def count_and_parse(data):
        in_iteration.append(data)
        counts.append(len(in_iteration))
        asyncio.get_running_loop().call_soon(in_iteration.clear)
        return parse_request(data)

    topics = [{"name": f"{number:0200}"} for number in range(50)]
    async with AsyncExitStack() as stack:
        ends = [await stack.enter_async_context(kafka(node.config.http)) for _ in range(6)]
        for end in ends:
            await end.ask("ListGroups")
        monkeypatch.setattr(kafka_connection, "parse_request", count_and_parse)
        requests = (end.ask("Metadata", 4, topics=topics, may_create=False) for end in ends)
        responses = await asyncio.gather(*requests)
    assert [len(response["topics"]) for response in responses] == [50] * 6
    assert counts == [1] * 6


async def test_listings_take_patterns(shop):
    async def get(path):
        return await shop.call("GET", path, status=200)

    for pattern, expected in {
        "orders": ["orders", "orders@1", "orders@2"],
        "orders@0": ["orders"],
        "*-eu,stock": ["orders-eu", "stock"],
        "none": [],
    }.items():
        listed = await get(f"/v1/streams?streams={pattern}")
        assert [stream["name"] for stream in listed["streams"]] == expected
    for query, positions in {
        "groups=*t,none": {"audit": ["stock"]},
        "streams=*-eu": {"billing": ["orders-eu"]},
        "streams=*&groups=search": {"search": ["stock"]},
        "global_order=1": {"search": ["@orders*"]},
    }.items():
        assert positions_of(await get(f"/v1/groups?{query}")) == positions
    assert (await get("/v1/indexes?streams=s*"))["streams"].keys() == {"stock"}
    for path in ("streams?streams=", "groups?groups=a%20b", "indexes?streams=a,,b"):
        await shop.refused("GET", f"/v1/{path}", "invalid_request")


async def test_long_queue_of_jobs_is_listed_without_the_global_order(node, tiny_steps):
    await node.create("orders")
    await node.append("orders", "a", "b", "c")
    await node.call("POST", "/v1/groups/g/streams/orders/jobs", status=200, json={"take": 3})
    assert positions_of(await node.call("GET", "/v1/groups", status=200)) == {"g": ["orders"]}
    assert not node.replica.reads.order.is_used


async def test_invalid_pattern_of_groups_is_reported_as_such(node):
    async with AsyncClient(node.config.http_url) as log:
        with pytest.raises(ValueError, match="not a valid group name"):
            await log.groups("a b")


async def test_limit_keeps_the_first_the_most_recent_or_the_most_lagging(shop):
    await shop.append("stock", "value")
    for query, expected in {
        "limit=2": (STREAMS[:2], 5),
        "limit=1&prefer=recent": (["stock"], 5),
        "limit=1&contains=RS@": (["orders@1"], 2),
    }.items():
        listed = await shop.call("GET", f"/v1/streams?{query}", status=200)
        assert ([stream["name"] for stream in listed["streams"]], listed["total"]) == expected
    listed = await shop.call("GET", "/v1/groups?limit=2&contains=bill", status=200)
    assert (positions_of(listed), listed["total"]) == ({"billing": ["orders@0", "stock"]}, 5)
    listed = await shop.call("GET", "/v1/indexes?limit=1", status=200)
    assert (len(listed["streams"]), listed["total"]) == (1, 2)
    await shop.refused("GET", "/v1/streams?contains=a", "invalid_request")


async def test_totals_give_a_topic_one_row_among_streams(shop, tiny_steps):
    for stream in "orders", "orders@2", "stock", "orders@1":
        await asyncio.sleep(0.002)  # append times are in whole ms
        await shop.append(stream, "a", "b")
    await shop.call("POST", "/v1/streams/orders@2/trim", status=200, json={"before": 1})
    partitions = (await shop.call("GET", "/v1/streams?streams=orders", status=200))["streams"]
    totals = {
        "records": 5,
        "appended": 6,
        "bytes": sum(each["bytes"] for each in partitions),
        "last_timestamp": max(each["last_timestamp"] for each in partitions),
    }
    for query, names in {
        "": ["orders", "orders-eu", "stock"],
        "&limit=2": ["orders", "orders-eu"],
        "&limit=1&prefer=recent": ["orders"],
    }.items():
        listed = await shop.call("GET", f"/v1/streams?totals=1{query}", status=200)
        assert [stream["name"] for stream in listed["streams"]] == names
        assert listed["totals"] == {"orders": totals}
        assert listed.get("total") == (3 if query else None)


async def test_totals_give_a_topic_one_row_among_groups_and_keep_the_longest_wait(shop):
    await shop.append("orders@2", "oldest")
    await asyncio.sleep(0.5)  # waits are measured at slightly different times
    await shop.append("orders@1", "a", "b")
    await shop.append("stock", *"abcdef")
    listed = await shop.call("GET", "/v1/groups?totals=1", status=200)
    assert positions_of(listed) == POSITIONS | {"billing": ["orders@0", "orders-eu", "stock"]}
    listed = await shop.call("GET", "/v1/groups?totals=1&waits=1&limit=1&contains=bill", status=200)
    assert (positions_of(listed), listed["total"]) == ({"billing": ["orders@0"]}, 3)
    totals = listed["totals"]["billing/orders"]
    assert (totals["partitions"], totals["lag"]) == (3, 3)
    assert totals["wait_ms"] > listed["groups"][0]["streams"][0]["wait_ms"] == 0


async def test_totals_measure_only_the_groups_that_contain_the_text(shop, monkeypatch):
    monkeypatch.setattr("cute_logger.node.http.handlers.groups._WAITS_MAX", 1)
    await shop.call("PUT", "/v1/groups/a/streams/stock/offset", status=200, json={"offset": 0})
    listed = await shop.call("GET", "/v1/groups?totals=1&waits=1&limit=9&contains=Bill", status=200)
    assert listed["totals"]["billing/orders"]["wait_ms"] == 0


async def test_client_sends_its_patterns_to_the_node(shop, monkeypatch):
    read_query = routes.read_query
    unfiltered = []

    async def read_like_a_node(request, kind):
        has_filter = bool({"streams", "groups"} & set(request.rel_url.query))
        if not has_filter and request.path in ("/v1/streams", "/v1/groups"):
            unfiltered.append(request.path)
        return await read_query(request, kind)

    monkeypatch.setattr(routes, "read_query", read_like_a_node)
    async with AsyncClient(shop.config.http_url) as log:
        assert [each.name for each in await log.streams(["s*", "*-eu"])] == ["orders-eu", "stock"]
        assert [each.name for each in await log.groups("b*")] == ["billing"]
    assert unfiltered == []


async def test_listed_streams_are_those_of_one_moment(shop, tiny_steps):
    before = shop.replica.reads.streams()
    steps = shop.replica.reads.list_streams(None)
    listed = await anext(steps)
    await shop.replica.writes.delete_stream("orders", timeout_s=60)
    await shop.call("PUT", "/v1/streams/orders", status=201, json={"partitions": 2})
    listed += [info async for step in steps for info in step]
    assert [info.id for info in listed] == [info.id for info in before]


@pytest.mark.parametrize(
    "sent",
    [
        b"GET /v1/groups HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"".join(encode_request(MESSAGES[16], 0, "stalled", {})),
    ],
    ids=["http", "kafka"],
)
async def test_caller_that_does_not_read_gives_way(shop, monkeypatch, sent):
    monkeypatch.setattr(scheduler, "DELIVERIES_MAX", 1)
    monkeypatch.setattr(scheduler, "STALLED_S", 0.05)
    table = shop.replica._engine.machine.groups.position_table
    for number in range(3_000):
        table.put(f"{number:0249}", "stock", Position(0))
    admit = shop.context.listings._admit

    async def admit_with_small_buffer(listing, transport):
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        monkeypatch.setattr(shop.context.listings, "_admit", admit)
        return await admit(listing, transport)

    monkeypatch.setattr(shop.context.listings, "_admit", admit_with_small_buffer)
    with socket.socket() as stalled:
        stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stalled.connect(shop.config.http)
        stalled.sendall(sent)
        await until(lambda: shop.context.responses.taken)
        listed = await shop.call("GET", "/v1/groups", status=200)
        assert len(listed["groups"]) == 3_000 + len(POSITIONS)
        await until(lambda: not shop.context.responses.taken)


class Connection(asyncio.Transport):
    is_closed = False

    def is_closing(self):
        return self.is_closed


class Callers:
    """Callers of one scheduler, whose builds and deliveries end when the test lets them."""

    def __init__(self, body_bytes=1):
        self.budget = ResponseBudget(3 * body.PIECE_BYTES, Budget("request bodies", 0))
        self.may_build = asyncio.Event()
        self.may_read = asyncio.Event()
        self.built = []
        self.delivered = []
        self._scheduler = scheduler.ListingScheduler(self.budget)
        self._body_bytes = body_bytes

    def start(self, key, queue="streams", connection=None):
        async def build():
            self.built.append(key)
            await self.may_build.wait()
            listing = ListingBody()
            listing.write(random.Random(0).randbytes(self._body_bytes))
            return listing

        async def call():
            async with self._scheduler.deliver(connection or Connection(), build, queue, key):
                self.delivered.append(key)
                await self.may_read.wait()

        return asyncio.create_task(call())

    async def finish(self, tasks):
        self.may_build.set()
        self.may_read.set()
        return await asyncio.gather(*tasks, return_exceptions=True)


async def test_callers_share_only_an_equal_listing_that_begins_after_they_arrive():
    callers = Callers()
    tasks = [callers.start("a")]
    await until(lambda: callers.built)
    tasks += [*map(callers.start, "abab"), callers.start("c", queue="groups")]
    await until(lambda: "c" in callers.built)
    assert callers.built == ["a", "c"]
    assert not any(await callers.finish(tasks))
    assert callers.built == ["a", "c", "a", "b"]


async def test_departed_callers_cost_nothing_and_fail_nobody():
    callers = Callers()
    gone = Connection()
    tasks = [callers.start("a"), callers.start("a"), callers.start("b", connection=gone)]
    await until(lambda: callers.built)
    gone.is_closed = True
    tasks[0].cancel()
    await callers.finish(tasks)
    assert (callers.built, callers.delivered) == (["a", "a"], ["a"])


async def test_listing_beyond_the_budget_is_sent_alone(monkeypatch):
    monkeypatch.setattr(scheduler, "STALLED_S", 600)
    callers = Callers(body_bytes=2 * body.PIECE_BYTES)
    callers.may_build.set()
    tasks = [*map(callers.start, "abc")]
    await until(lambda: "b" in callers.built)
    assert (callers.built, callers.delivered) == (["a", "b"], ["a"])
    assert callers.budget.taken == callers.budget.bytes_max // 2
    await callers.finish(tasks)
    assert (callers.delivered, callers.budget.taken) == (["a", "b", "c"], 0)
