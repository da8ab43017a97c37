"""The relay between a follower and the leader: callers, admission, and broken links."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from cute_logger.node.http import forward, leader_watch, own_writes
from cute_logger.node.http.bodies import BATCHES
from cute_logger.node.http.relay import leader_end, link, links, messages
from cute_logger.node.requests.admission import turns
from cute_logger.node.requests.admission.turns import Flow
from support import door
from support.waiting import DEADLINE_S, until
from support.write_routes import Encoded, Sender, encode, post

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
ONE = {"records": [{"value": "a"}]}
LARGER = "x" * 10_000
ROOT = "root-token-" + "x" * 32
with_tokens = pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)


@pytest.fixture
async def leader(cluster, monkeypatch):
    """The leader; all nodes know the stream `orders`."""
    for module, name in [(link, "OPEN_S"), (link, "IDLE_S"), (own_writes, "APPLIED_S")]:
        monkeypatch.setattr(module, name, DEADLINE_S)
    monkeypatch.setattr(turns, "STALL_S", 3600)
    for node in cluster:
        node.http.headers["Authorization"] = f"Bearer {ROOT}"
    await cluster[0].create("orders")
    await until(lambda: all(node.context.stream_config("orders") for node in cluster))
    return cluster[0]


@pytest.fixture
def follower(cluster, leader):
    return cluster[1]


def stored(leader) -> int:
    return leader.replica.reads.stream("orders").high_watermark


async def new_token(leader, name: str, **fields) -> dict[str, str]:
    body = {"name": name, "role": "write", "groups": ["*"], **fields}
    created = await leader.call("POST", "/v1/tokens", status=200, json=body)
    return {"Authorization": f"Bearer {created['token']}"}


@contextmanager
def busy(node) -> Iterator[None]:
    """Occupy the lane of small requests."""
    admission = node.context.admission
    held = [admission.enter(Flow(str(n), "records"), turns.WORK_MAX, 1) for n in range(4)]
    assert all(turn.try_start() for turn in held)
    try:
        yield
    finally:
        for turn in held:
            turn.finish()


@with_tokens
async def test_all_tokens_share_two_links_and_read_their_writes(leader, follower) -> None:
    tokens = [await new_token(leader, f"t{number}") for number in range(10)]
    before = leader.context.connections.count

    async def append(value: str, token: dict[str, str]) -> None:
        receipt = await follower.append("orders", value, headers=token)
        assert (await follower.read("orders", limit=1))["high_watermark"] > receipt["last_offset"]

    await asyncio.gather(*(append(value, each) for each in tokens for value in ("a", LARGER)))
    assert leader.context.connections.count - before <= len(leader.server.relays) == 2
    assert leader.context.traffic.requests["/v1/streams/{stream}/records", "POST", "2xx"] == 20


async def test_batch_that_arrived_during_an_election_is_relayed_whole(
    leader, follower, monkeypatch
) -> None:
    """A node that knows no leader does not read the body until it has found one."""
    monkeypatch.setattr(forward, "_will_forward_write", lambda *_: False)
    monkeypatch.setattr(forward.Forwarder, "send", None)  # HTTP would make up for a broken relay
    headers = {"Content-Type": BATCHES}
    await follower.call("POST", RECORDS, status=200, data=door.batch(b"a", b"b"), headers=headers)
    assert [each["value"] for each in (await leader.read("orders"))["records"]] == ["a", "b"]


@with_tokens
async def test_leader_applies_the_callers_own_quota_and_token(
    cluster, leader, follower, monkeypatch
) -> None:
    limited = await new_token(leader, "limited", quota={"bytes_per_s": 1})
    other = await new_token(leader, "other")
    await cluster[2].append("orders", LARGER, headers=limited)
    async with follower.http.post(follower.url(RECORDS), json=ONE, headers=limited) as response:
        assert (response.status, response.headers["Cute-Node"]) == (429, leader.config.id)
        assert int(response.headers["Retry-After"]) > len(LARGER) - DEADLINE_S
    await follower.append("orders", "a", headers=other)

    # A follower that lags still accepts a revoked token.
    caller = follower.context.access.caller(other["Authorization"].split()[1])
    monkeypatch.setattr(follower.context.access, "caller", lambda _: caller)
    await leader.call("DELETE", "/v1/tokens/other", status=204)
    await follower.refused("POST", RECORDS, "unauthenticated", json=ONE, headers=other)
    assert stored(leader) == 2


@with_tokens
async def test_leader_checks_the_rights_of_a_relayed_append_itself(
    leader, follower, monkeypatch
) -> None:
    """The follower here allows everything, so that only the leader's check remains."""
    reader = await new_token(leader, "reader", role="read")
    stranger = await new_token(leader, "stranger", streams=["others"])
    root = follower.context.access.caller(ROOT)
    monkeypatch.setattr(follower.context.access, "caller", lambda _: root)
    monkeypatch.delattr(forward.Forwarder, "send")  # no append may go by HTTP
    for headers in (reader, stranger):
        await follower.refused("POST", RECORDS, "forbidden", json=ONE, headers=headers)
    assert stored(leader) == 0


@with_tokens
async def test_creation_of_a_just_deleted_stream_is_audited(leader, follower, monkeypatch) -> None:
    headers = await new_token(leader, "shop") | {"Cute-Request-Id": "mine"}
    config = follower.context.stream_config("orders")
    monkeypatch.setattr(follower.context, "stream_config", lambda _: config)
    await leader.call("DELETE", "/v1/streams/orders", status=204)
    await follower.call("POST", f"{RECORDS}?create=1", status=200, json=ONE, headers=headers)
    event = json.loads((await leader.read("_audit", offset=-1))["records"][0]["value"])
    assert all(each in event.values() for each in ("shop", "mine", f"POST {RECORDS}"))
    assert stored(leader) == len(leader.server.relays) == 1


async def test_waiting_append_delays_only_its_producers_later_ones(leader, follower) -> None:
    producer = await leader.call("POST", "/v1/producers", status=200, json={})
    held, sending = leader.context.admission.held_bytes, []
    with busy(leader):
        for sequence, value in enumerate([LARGER, "tiny"]):
            stamp = {"id": producer["id"], "epoch": producer["epoch"], "sequence": sequence}
            body, before = {"records": [{"value": value}], "producer": stamp}, held["orders"]
            call = follower.call("POST", f"{RECORDS}?timeout_ms=60000", status=200, json=body)
            sending.append(asyncio.create_task(call))
            await until(lambda before=before: held["orders"] > before)
        assert len(leader.server.relays) == 1
        assert (await follower.append("orders", "another client's"))["first_offset"] == 0
    assert [each["first_offset"] for each in await asyncio.gather(*sending)] == [1, 2]


async def test_relayed_append_does_not_overtake_its_producers_large_one(
    leader, follower, monkeypatch
) -> None:
    producer = await leader.call("POST", "/v1/producers", status=200, json={})
    forwarder, sending = follower.server._http._forwarder, []
    send, may_upload = forwarder._send, asyncio.Event()

    async def send_slowly(*arguments):
        await may_upload.wait()
        return await send(*arguments)

    monkeypatch.setattr(forwarder, "_send", send_slowly)
    for sequence, value in enumerate([10 * LARGER, LARGER, "tiny"]):
        stamp = {"id": producer["id"], "epoch": producer["epoch"], "sequence": sequence}
        body = {"records": [{"value": value}], "producer": stamp}
        taken = follower.context.bodies.taken + len(json.dumps(body))
        call = follower.call("POST", f"{RECORDS}?timeout_ms=60000", status=200, json=body)
        sending.append(asyncio.create_task(call))
        await until(lambda due=taken: follower.context.bodies.taken == due or sending[-1].done())
    assert (await follower.append("orders", "another client's"))["first_offset"] == 0
    may_upload.set()
    assert [each["first_offset"] for each in await asyncio.gather(*sending)] == [1, 2, 3]
    assert not forwarder._order._producers


async def test_leader_drops_only_the_append_whose_client_gave_up(
    leader, follower, monkeypatch
) -> None:
    monkeypatch.setattr(link, "MARGIN_S", DEADLINE_S)
    monkeypatch.setattr(link, "GIVE_UP_S", DEADLINE_S)
    monkeypatch.setattr(turns, "GIVE_UP_S", 0)
    senders = {name: Sender(follower.config.http) for name in ("hasty", "gone", "patient")}
    with busy(leader):
        for name, sender in senders.items():
            await sender.send(request := encode("json", "orders", [name + LARGER]))
        await until(lambda: leader.context.in_flight == 3)
        calls = follower.server._http._forwarder._links._leader.links[False]._calls.values()
        senders["hasty"].close()
        await until(lambda: any(call.request.transport is None for call in calls))
        monkeypatch.setattr(link, "GIVE_UP_S", 0)
        await until(lambda: any(call.has_waited for call in calls))
        senders["gone"].close()
        await until(lambda: leader.context.in_flight == 2)
    with closing(senders["patient"]) as patient:
        assert await patient.is_acknowledged(request)
    await until(lambda: not leader.context.in_flight)
    values = [each["value"].rstrip("x") for each in (await leader.read("orders"))["records"]]
    assert sorted(values) == ["hasty", "patient"]


async def test_upload_time_does_not_count_as_waiting(leader, follower) -> None:
    request = encode("json", "orders", [LARGER])
    with closing(Sender(follower.config.http)) as sender:
        with busy(leader):
            await sender.send(Encoded("http", request.data[:-1]))
            await until(lambda: follower.context.in_flight)
            (connection,) = follower.server._http._connections
            connection._request.began -= 3600
            await sender.send(Encoded("http", request.data[-1:]))
            await until(lambda: leader.context.in_flight)
            (write,) = next(iter(leader.server.relays))._calls.values()
            assert 0 < write.waited_s < 3600
        assert await sender.is_acknowledged(request)


async def test_departure_reaches_the_leader_over_http_too(leader, follower, monkeypatch) -> None:
    monkeypatch.setattr(turns, "GIVE_UP_S", 0)
    monkeypatch.setattr(leader_watch, "GIVE_UP_S", 0)
    watched = follower.server._http._forwarder._leader_watch._waiting.values()
    body = json.dumps({"records": [{"value": 10 * LARGER}]}).encode()
    with busy(leader):
        with closing(Sender(follower.config.http)) as sender:
            await sender.send(post(f"{RECORDS}?timeout_ms=60000", body))
            await until(lambda: leader.context.admission.held_bytes["orders"])
            await until(lambda: any(each.has_waited for each in watched))
        await until(lambda: not leader.context.in_flight, deadline_s=40)
    assert stored(leader) == 0


@pytest.mark.parametrize("fault", ["reset", "garbage", "silence", "new leader"])
async def test_append_without_a_reply_has_an_unknown_outcome_and_is_not_resent(
    cluster, leader, follower, monkeypatch, fault: str
) -> None:
    monkeypatch.setattr(link, "MARGIN_S", 10 * DEADLINE_S)
    await follower.append("orders", "first")
    (connection,) = leader.server.relays
    monkeypatch.setattr(connection, "_write", lambda _: None)
    asking = asyncio.create_task(follower.refused("POST", RECORDS, "outcome_unknown", json=ONE))
    await until(lambda: stored(leader) == 2)
    if fault == "reset":
        connection._transport.abort()
    elif fault == "garbage":
        connection._transport.write(b"\1\0\0\0\xc1")
    elif fault == "silence":
        monkeypatch.setattr(link, "MARGIN_S", -DEADLINE_S)
    else:
        body = {"node": cluster[2].config.id}
        await leader.call("POST", "/v1/cluster/leader", status=200, json=body)
    await asyncio.wait_for(asking, DEADLINE_S)
    monkeypatch.setattr(link, "MARGIN_S", DEADLINE_S)
    assert (await follower.append("orders", "next"))["first_offset"] == 2
    await until(lambda: connection not in leader.server.relays)


@pytest.mark.parametrize("response", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
async def test_appends_go_by_http_until_a_link_is_accepted(
    leader, follower, monkeypatch, response: bytes
) -> None:
    """The responses are those of HTTP proxies."""
    monkeypatch.setattr(links, "RETRY_S", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(link, "OPEN_S", DEADLINE_S if response else 0)
        patch.setattr(leader_end.RelayConnection, "_read_hello", lambda end: end._write(response))
        await follower.append("orders", "a")
        assert (stored(leader), leader.server.relays) == (1, set())

    async def is_relayed() -> bool:
        await follower.append("orders", "a")
        return any(connection._moves for connection in leader.server.relays)

    await until(is_relayed)
    monkeypatch.setattr(link, "IDLE_S", 0)
    await until(lambda: not leader.server.relays)


@with_tokens
async def test_leader_closes_a_link_with_a_wrong_hello_or_message(leader) -> None:
    own = messages.destination_of(leader.replica.status.cluster_id, leader.config.id)
    other, sign = messages.destination_of("another", leader.config.id), leader.context.access.sign
    valid = messages.encode(messages.Hello(own, sign(own)))
    for hello, message in [
        (messages.encode(messages.Hello(own, "")), None),
        (messages.encode(messages.Hello(other, sign(other))), None),
        (messages.encode(messages.Hello(other, sign(own))), None),
        (b"\xff\xff\0\0", None),
        (valid, b"\xff\xff\xff\0"),
        (valid, b"\2\0\0\0\x91\x90"),
    ]:
        reader, writer = await asyncio.open_connection(*leader.config.http)
        with closing(writer):
            writer.write(messages.PREAMBLE + hello)
            if message is not None:
                assert await reader.readexactly(len(messages.PREAMBLE)) == messages.PREAMBLE
                writer.write(message)
            async with asyncio.timeout(DEADLINE_S):
                assert await reader.read(1) == b""


async def test_tiny_plain_body_needs_no_thread(leader, follower, monkeypatch) -> None:
    threads, run = [], turns.Turn.run
    monkeypatch.setattr(turns.Turn, "run", lambda *given: threads.append(1) or run(*given))
    headers = {"Content-Type": "application/x-ndjson"}
    for lines, expected in [(1, 0), (1000, 2)]:
        for node in (leader, follower):
            got = await node.call("POST", RECORDS, status=200, data=b"1\n" * lines, headers=headers)
            assert got["count"] == lines
        assert len(threads) == expected
        assert leader.server.relays
