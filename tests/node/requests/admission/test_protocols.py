"""Admission of a write by HTTP, frames, the relay and Kafka: the common rules, and differences.

Quotas are one byte or one request in a long time, so that the clock changes no result.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import msgpack
import pytest

from cute_logger.node.http import own_writes
from cute_logger.node.http.ingest import batches
from cute_logger.node.http.relay import link
from cute_logger.node.kafka import connection as kafka_connection
from cute_logger.node.requests.admission import access, turns
from cute_logger.node.requests.admission.turns import Flow
from cute_logger.node.requests.writes.write import Write
from support import door, kafka
from support.waiting import DEADLINE_S, until
from support.write_routes import Encoded, Sender, encode, post

pytestmark = pytest.mark.slow

ROOT = "root-token-" + "x" * 32
RECORDS = "/v1/streams/orders/records"
TINY, LARGER = "x" * 1000, "x" * 10_000
TOPIC_AUTHORIZATION_FAILED = 29
TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
FOLLOW, PAGE = 5, 6


class Way:
    """One protocol's way to the leader. All senders are closed with `stack`."""

    def __init__(self, protocol: str, leader: Any, receiver: Any, stack: ExitStack) -> None:
        self.protocol = protocol
        self.leader = leader
        self.context = leader.context
        self.receiver = receiver
        self._stack = stack
        self._names = (f"token-{number}" for number in itertools.count())

    async def token(self, **fields: Any) -> str:
        body = {"name": next(self._names), "role": "write", "groups": ["*"], **fields}
        return (await self.leader.call("POST", "/v1/tokens", status=200, json=body))["token"]

    def request(self, text: str, token: str = ROOT, stream: str = "orders") -> Encoded:
        route = self.protocol if self.protocol in ("frames", "kafka") else "json"
        return encode(route, stream, [text]).with_token(token)

    async def send(self, *requests: Encoded) -> Sender:
        """Send the requests on one new connection."""
        sender = self._stack.enter_context(closing(Sender(self.receiver.config.http)))
        for request in requests:
            await sender.send(request)
        return sender

    async def ask(self, request: Encoded) -> int:
        return await (await self.send(request)).status(request)

    async def idle(self) -> None:
        await until(lambda: not self.context.in_flight)

    def charged(self, token: str) -> float:
        """Return the bytes that the leader has charged to a token with one byte a second."""
        return self.context.access.caller(token).wait_s()

    async def values(self) -> list[str]:
        return [each["value"] for each in (await self.leader.read("orders"))["records"]]

    @contextmanager
    def uncommitted(self) -> Iterator[list[object]]:
        """Keep the admitted appends from the replica; yield their list."""
        writes, calls, appends = self.leader.replica.writes, [], []

        def keep(*arguments: Any, **options: Any) -> None:
            calls.append((arguments, options))
            appends.extend(arguments[0])

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(writes, "submit_appends", keep)
            yield appends
        for arguments, options in calls:
            writes.submit_appends(*arguments, **options)

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Occupy the leader's lane of small requests."""
        admission = self.context.admission
        held = [admission.enter(Flow(str(n), "records"), turns.WORK_MAX, 1) for n in range(4)]
        assert all(turn.try_start() for turn in held)
        try:
            yield
        finally:
            for turn in held:
                turn.finish()

    @contextmanager
    def full(self) -> Iterator[None]:
        """Fill the leader's body budget."""
        bodies = self.context.bodies
        bodies.take(rest := bodies.bytes_max - bodies.taken)
        try:
            yield
        finally:
            bodies.give_back(rest)


@pytest.fixture(params=["http", "frames", "relay", "kafka"])
async def way(request, start_node, joining, tmp_path: Path, monkeypatch) -> AsyncIterator[Way]:
    """A leader with the stream `orders`; the relay begins at a learner, which needs no election."""
    for module, name in [(link, "OPEN_S"), (link, "MARGIN_S"), (own_writes, "APPLIED_S")]:
        monkeypatch.setattr(module, name, DEADLINE_S)
    monkeypatch.setattr(turns, "STALL_S", 3600)
    (file := tmp_path / "root").touch(mode=0o600)
    file.write_text(ROOT)
    leader = await start_node(root_token_file=str(file))
    if request.param == "relay":
        await leader.prepare_to_grow()
    leader.http.headers["Authorization"] = f"Bearer {ROOT}"
    await leader.create("orders")
    with ExitStack() as stack:
        if request.param != "relay":
            yield Way(request.param, leader, leader, stack)
            return
        async with joining(leader.config, "n2", tmp_path) as follower:
            member = {"id": "n2", "raft": "{}:{}".format(*follower.config.raft), "role": "learner"}
            await leader.call("POST", "/v1/cluster/members", status=200, json=member)
            status = follower.replica.status
            await until(lambda: status.ready and status.leader_http)
            await until(lambda: follower.context.stream_config("orders"))
            yield Way("relay", leader, follower, stack)
            assert leader.server.relays


async def test_moment_of_charging_decides_how_much_of_a_burst_is_stored(way) -> None:
    """HTTP and the relay charge at the end, frames and Kafka on arrival; Kafka's requests wait."""
    token = await way.token(quota={"bytes_per_s": 1})
    request = way.request(TINY, token)
    admitted = 50 if way.protocol in ("http", "relay") else 1
    with way.uncommitted() as appends:
        senders = [await way.send(request)]
        await until(lambda: appends)
        senders += [await way.send(request) for _ in range(49)]
        if way.protocol == "frames":
            assert {await each.status(request) for each in senders[1:]} == {429}
        else:
            await until(lambda: way.context.in_flight == 50 and len(appends) == admitted)
    assert {await each.status(request) for each in senders[:admitted]} == {200}
    assert len(await way.values()) == admitted
    if way.protocol != "kafka":
        assert await way.ask(request) == 429
    assert admitted * 1000 - DEADLINE_S < way.charged(token) < admitted * 1400
    assert not way.context.load.totals["refused"]  # a quota is no overload


async def test_requests_are_counted_on_arrival(way, monkeypatch) -> None:
    monkeypatch.setattr(access.Quota, "use", lambda quota, _: setattr(quota, "_paid_at", 1e12))
    request = way.request(TINY, await way.token(quota={"requests_per_s": 1}))
    with way.uncommitted() as appends:
        first = await way.send(request)
        await until(lambda: appends)
        second = await way.send(request)
        if way.protocol == "kafka":
            await until(lambda: way.context.in_flight == 2)
        else:
            assert await second.status(request) == 429
    assert await first.status(request) == 200
    assert len(await way.values()) == 1


async def test_full_budget_refuses_a_write_and_charges_only_a_frame(way) -> None:
    token = await way.token(quota={"bytes_per_s": 1})
    request = way.request(LARGER, token)
    sender = await way.send(first := way.request("first", token)._replace(data=b""))
    with way.full():
        await sender.send(request)
        await until(lambda: way.context.load.totals["refused"])
        if way.protocol != "kafka":
            assert await sender.status(first) == 429
        assert (way.charged(token) > 5000) is (way.protocol == "frames")
    if way.protocol == "kafka":
        assert await sender.status(request) == 200
    assert way.context.load.totals["refused"] == 1


async def test_rights_are_checked_after_the_quota_and_before_the_budget(way) -> None:
    token = await way.token(streams=["other"], quota={"bytes_per_s": 1})
    request = way.request(TINY, token)
    if way.protocol == "kafka":
        assert await way.ask(request) == TOPIC_AUTHORIZATION_FAILED
        return
    with way.full():
        assert await way.ask(request) == 403
    if way.protocol == "relay":  # the follower has refused that one
        assert await way.ask(way.request(TINY)) == 200
    else:
        way.context.access.caller(token).charge(1000)
        assert await way.ask(request) == 429
    assert not way.context.load.totals["refused"]


async def test_tiny_write_needs_no_turn_but_keeps_its_connections_order(way) -> None:
    larger, second = way.request(LARGER), way.request("second")
    with way.busy():
        sender = await way.send(larger, second)
        await until(lambda: way.context.admission.held_bytes["orders"])
        assert await way.ask(way.request("other")) == 200
    assert [await sender.status(larger), await sender.status(second)] == [200, 200]
    assert await way.values() == ["other", LARGER, "second"]


async def test_write_is_counted_once_and_holds_its_bytes_until_its_outcome(way) -> None:
    request, traffic = way.request(LARGER), way.context.traffic
    sender = await way.send(request._replace(data=b""))
    before = Counter(traffic.requests)
    with way.uncommitted() as appends:
        await sender.send(request)
        await until(lambda: appends)
        assert way.context.in_flight == 1
        assert len(LARGER) < way.context.bodies.taken < len(LARGER) + 200
    assert await sender.status(request) == 200
    await way.idle()
    assert not way.leader.held_for_requests()
    labels = {"frames": ("door", "APPEND"), "kafka": ("kafka", "Produce")}
    route = labels.get(way.protocol, ("/v1/streams/{stream}/records", "POST"))
    assert Counter(traffic.requests) - before == {(*route, "2xx"): 1}
    assert traffic.durations[route].sum_s


@pytest.mark.parametrize("way", ["http"], indirect=True)
@pytest.mark.parametrize("path", [RECORDS, "/v1/logs/lines?stream=orders"])
async def test_compressed_body_is_charged_once_at_its_expanded_size(way, path) -> None:
    token = await way.token(quota={"bytes_per_s": 1})
    request = post(path, 10 * LARGER.encode(), "text/plain", gzipped=True).with_token(token)
    assert await way.ask(request) == 200
    await way.idle()
    assert 100_000 - DEADLINE_S < way.charged(token) < 101_000


async def test_write_leaves_room_for_smaller_ones(way) -> None:
    larger, bodies = way.request(LARGER), way.context.bodies
    sender = await way.send(larger._replace(data=b""))
    with way.full():
        bodies.give_back(11_000)
        await sender.send(larger)
        await until(lambda: way.context.load.totals["refused"])
        assert await way.ask(way.request(TINY)) == 200
        assert await way.values() == [TINY]
        bodies.take(11_000)


@contextmanager
def flooded(way: Way, streams: int) -> Iterator[None]:
    """Fill the leader's budget with waiting writes of 1 MB; the first stream is `orders`."""
    writes = []
    for name in itertools.islice(itertools.cycle(["orders", *map(str, range(1, streams))]), 100):
        writes.append(write := Write(context=way.context, charging="at_end", stream=name))
        if write.try_hold(1_000_000):
            write.enter("logs", write.held_bytes)
    assert not writes[-1].held_bytes
    try:
        yield
    finally:
        for write in writes:
            write.release()


@pytest.mark.parametrize("streams", [1, 60])
@pytest.mark.parametrize("size", [100, 100_000])
async def test_smaller_write_is_served_in_a_flood_even_on_its_stream(way, streams, size) -> None:
    """The larger one is too large for the relay, so a follower forwards it by HTTP."""
    request = way.request("x" * size)
    with flooded(way, streams):
        sender = await way.send(way.request("first"), request)
        async with asyncio.timeout(DEADLINE_S):
            assert [await sender.status(request) for _ in range(2)] == [200, 200]


@pytest.mark.parametrize("way", ["http", "relay"], indirect=True)
async def test_workers_and_consumers_are_served_in_a_flood_of_many_streams(way) -> None:
    node, path = way.receiver, "/v1/groups/{}/streams/orders/{}"
    node.http.headers["Authorization"] = f"Bearer {ROOT}"
    await node.append("orders", "a")
    transaction = {"appends": [{"stream": "orders", "records": [{"value": LARGER}]}]}
    with flooded(way, 60):
        await node.call("POST", path.format("packers", "jobs"), status=200, json={"take": 1})
        await node.call("PUT", path.format("billing", "offset"), status=200, json={"offset": 0})
        await node.call("POST", path.format("mail", "lease"), status=200, json={"member": "a"})
        await node.call("POST", "/v1/tx", status=200, json=transaction)
        async with kafka.kafka(way.leader.config.http) as end, asyncio.timeout(DEADLINE_S):
            await end.ask("SaslHandshake", mechanism="PLAIN")
            await end.ask("SaslAuthenticate", data=[b"\0\0" + ROOT.encode()])
            topics = kafka.of("orders", timestamp=-1)
            response = await end.ask("ListOffsets", 1, replica=-1, topics=topics)
            assert kafka.one(response["topics"])["offset"] == 2


@pytest.mark.parametrize("way", ["http", "frames"], indirect=True)
async def test_small_write_that_arrives_in_pieces_does_not_count_as_large(way) -> None:
    """Over HTTP it is chunked, so that its size is not known in advance."""
    request = way.request(TINY)
    if way.protocol == "http":
        head, body = request.data.split(b"\r\n\r\n")
        head = head.replace(b"Content-Length: %d" % len(body), b"Transfer-Encoding: chunked")
        request = request._replace(
            data=b"%b\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (head, len(body), body)
        )
    with flooded(way, 60):
        taken, refused = way.context.bodies.taken, way.context.load.totals["refused"]
        sender = await way.send(request._replace(data=request.data[:-100]))
        await until(
            lambda: way.context.bodies.taken > taken or way.context.load.totals["refused"] > refused
        )
        await sender.send(request._replace(data=request.data[-100:]))
        assert await sender.status(request) == 200


@pytest.mark.parametrize("way", ["http", "frames"], indirect=True)
async def test_large_write_without_room_is_refused_before_it_is_read(way) -> None:
    request = way.request(20 * LARGER)
    waiting = way.context.admission.enter(
        Flow("orders", "records"), 1, len(request.data), was_unknown=True
    )
    with way.full():
        way.context.bodies.give_back(100_000)
        await way.send(request._replace(data=request.data[:1000]))
        await until(lambda: way.context.load.totals["refused"])
        way.context.bodies.take(100_000)
    waiting.finish()


@pytest.mark.parametrize("way", ["http"], indirect=True)
async def test_start_of_a_large_log_request_leaves_room_for_smaller_ones(way) -> None:
    request = post("/v1/logs/lines", 1000 * LARGER.encode(), "text/plain").with_token(ROOT)
    with way.full():
        way.context.bodies.give_back(11_000)
        sender = await way.send(request._replace(data=request.data[:8000]))
        await until(lambda: way.context.load.totals["refused"] or way.context.in_flight)
        assert await way.ask(way.request(4 * TINY)) == 200
        assert await sender.status(request) == 429
        way.context.bodies.take(11_000)


@pytest.mark.parametrize("way", ["http"], indirect=True)
@pytest.mark.parametrize("is_known", [True, False])
async def test_flood_leaves_the_overdraft_to_other_streams(way, is_known) -> None:
    """A transaction's stream is unknown until it has arrived, like that of a first Produce."""
    flood = [
        Write(context=way.context, charging="at_end", stream="bulk" if is_known else None)
        for _ in range(50)
    ]
    for write in flood:
        if write.try_hold(1_000_000):
            write.stream = "bulk"
            write.enter("logs", write.held_bytes)
    try:
        assert way.context.bodies.taken < way.context.bodies.bytes_max
        assert await way.ask(way.request(300 * LARGER)) != 429
    finally:
        for write in flood:
            write.release()


async def end_token(way: Way, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if how == "revoked":
        await way.leader.call("DELETE", "/v1/tokens/token-0", status=204)
    else:
        monkeypatch.setattr(way.leader.replica.tokens, "now_ms", lambda: 2**62)


async def check_unauthenticated(way: Way, sender: Sender, request: Encoded) -> None:
    if way.protocol == "kafka":
        with pytest.raises(ConnectionResetError):
            await sender.status(request)
    else:
        assert await sender.status(request) == 401
    await way.idle()
    assert await way.values() == []


@pytest.mark.parametrize("how", ["revoked", "expired"])
async def test_write_that_waits_for_its_turn_ends_with_its_token(way, how, monkeypatch) -> None:
    request = way.request(LARGER, await way.token(expires_in_ms=3_600_000))
    with way.busy():
        sender = await way.send(request)
        await until(lambda: way.context.admission.held_bytes["orders"])
        await end_token(way, how, monkeypatch)
    await check_unauthenticated(way, sender, request)


async def test_write_whose_token_ends_during_its_work_is_not_stored(way, monkeypatch) -> None:
    """Each protocol waits once more after the turn has begun: for a time slice, or a thread."""
    request, has_paused = way.request(LARGER, await way.token()), asyncio.Event()
    may_continue, wait_for_turn = asyncio.Event(), Write.wait_for_turn

    async def pause(write: Write, size: int = 0) -> None:
        await wait_for_turn(write, size)
        if write.context is way.context:
            has_paused.set()
            await may_continue.wait()

    monkeypatch.setattr(Write, "wait_for_turn", pause)
    with way.busy():
        sender = await way.send(request)
        await until(lambda: way.context.admission.held_bytes["orders"])
    await has_paused.wait()
    await end_token(way, "revoked", monkeypatch)
    may_continue.set()
    await check_unauthenticated(way, sender, request)


@pytest.mark.parametrize("way", ["http"], indirect=True)
@pytest.mark.parametrize("route", ["plain", "lines", "otlp", "transactions"])
async def test_waiting_body_is_not_converted_for_a_revoked_token(way, route, monkeypatch) -> None:
    request = encode(route, "orders", [LARGER] * 60).with_token(await way.token())
    admission = way.context.admission
    turn = admission.enter(Flow("other", "records"), 1 << 20, 1)
    assert turn.try_start()
    sender = await way.send(request)
    await until(lambda: admission.medium.queue)
    await end_token(way, "revoked", monkeypatch)
    monkeypatch.setattr(admission.medium, "runner", None)
    turn.finish()
    await check_unauthenticated(way, sender, request)


@pytest.mark.parametrize("way", ["http", "relay"], indirect=True)
async def test_later_batches_of_a_body_end_with_its_token(way, monkeypatch) -> None:
    append, token = batches.append_on_leader, await way.token()

    async def revoke_after_first(*arguments: Any) -> Any:
        if await way.values() == ["a", "b"]:
            await end_token(way, "revoked", monkeypatch)
        return await append(*arguments)

    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    monkeypatch.setattr(batches, "append_on_leader", revoke_after_first)
    assert await way.ask(post(RECORDS, b"a\nb\nc", "text/plain").with_token(token)) == 504
    assert await way.values() == ["a", "b"]


@pytest.mark.parametrize(("subscribers_first", "waiting"), [(True, 10), (False, 5)])
async def test_subscribers_count_long_polls_but_not_the_reverse(
    start_node, subscribers_first, waiting
) -> None:
    node = await start_node(polls_max=5)
    await node.create("orders")
    polls: list[asyncio.Task[Any]] = []

    async def poll() -> int:
        polls.extend(asyncio.create_task(node.read("orders", wait_ms=60_000)) for _ in range(5))
        await until(lambda: len(node.context.polls) == 5)
        await node.refused("GET", f"{RECORDS}?wait_ms=60000", "throttled")
        return 5

    async def subscribe() -> int:
        head = msgpack.packb({"stream": "orders", "credit": 1 << 20})
        end.send(*(door.frame(number, FOLLOW, head) for number in range(1, 7)))
        kinds: dict[int, int] = {}
        while len(kinds) < 6:
            frame = await end.frame()
            kinds[frame.request_id] = frame.kind
        return Counter(kinds.values())[PAGE]

    async with door.door(node.config.http) as end:
        await end.frame()
        steps = (subscribe, poll) if subscribers_first else (poll, subscribe)
        assert sum([await step() for step in steps]) == waiting
        assert (await node.call("GET", "/v1/cluster", status=200))["polls"]["used"] == waiting
        await node.append("orders", "a")
        await asyncio.gather(*polls)


@pytest.mark.parametrize("way", ["kafka"], indirect=True)
async def test_refusal_that_quotes_the_longest_possible_name_is_sent(way) -> None:
    token = await way.token(streams=["orders"], groups=["other"])
    records = [kafka.batch(b"a", producer=(1, 0, 0), is_transactional=True)]
    topics, name = kafka.of("orders", records=records), "x" * (2**15 - 1)
    async with kafka.kafka(way.leader.config.http) as end:
        await end.ask("SaslHandshake", mechanism="PLAIN")
        await end.ask("SaslAuthenticate", data=[b"\0\0" + token.encode()])
        response = await end.ask(
            "Produce", 8, transactional_id=name, acks=-1, timeout_ms=1000, topics=topics
        )
    assert kafka.one(response["topics"])["error"] == TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    assert not way.leader.held_for_requests()


@pytest.mark.parametrize("way", ["kafka"], indirect=True)
async def test_response_that_cannot_be_encoded_releases_its_write(way, monkeypatch, caplog) -> None:
    def fail(*_: Any) -> None:
        raise OverflowError

    request = way.request(LARGER)
    sender = await way.send(request._replace(data=b""))
    with way.uncommitted() as appends:
        await sender.send(request)
        await until(lambda: appends)
        monkeypatch.setattr(kafka_connection, "encode_response", fail)
    await way.idle()
    assert not way.leader.held_for_requests()
    with pytest.raises(ConnectionResetError):
        await sender.status(request)
    assert "request failed" in caplog.messages
    caplog.clear()
