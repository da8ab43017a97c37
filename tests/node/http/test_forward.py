from __future__ import annotations

import asyncio
import io
import json
from contextlib import closing

import msgspec
import pytest

from cute_logger.node.http import forward
from cute_logger.node.http.relay.links import Links
from cute_logger.node.http.relay.messages import PREAMBLE

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
ONE = {"records": [{"value": "a"}]}


async def test_follower_forwards_appends_to_the_leader(cluster) -> None:
    leader, follower, _ = cluster
    await follower.create("orders")
    async with follower.http.post(follower.url(RECORDS), json=ONE) as response:
        receipt = await response.json()
        assert response.status == 200
        assert response.headers["Cute-Node"] == leader.config.id
    assert receipt["first_offset"] == 0
    assert (await leader.read("orders"))["high_watermark"] == 1


async def test_absolute_form_request_is_forwarded(cluster) -> None:
    """Clients behind a proxy send requests in this form."""
    leader, follower, _ = cluster
    url, proxy = leader.url("/v1/streams/orders"), follower.config.http_url
    async with follower.http.put(url, proxy=proxy) as response:
        assert response.status == 201, await response.text()
        assert response.headers["Cute-Node"] == leader.config.id


async def test_msgpack_is_forwarded_unchanged(cluster) -> None:
    _, follower, _ = cluster
    await follower.create("orders")
    headers = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
    body = msgspec.msgpack.encode({"records": [{"value": b"\xff"}]})
    async with follower.http.post(follower.url(RECORDS), data=body, headers=headers) as response:
        assert msgspec.msgpack.decode(await response.read())["count"] == 1


async def test_large_body_is_forwarded_in_full(cluster) -> None:
    leader, follower, _ = cluster
    await follower.create("orders")
    body = json.dumps({"records": [{"value": "x" * 1_000_000}] * 4}).encode()
    headers = {"Content-Type": "application/json"}
    await follower.call("POST", RECORDS, status=200, data=io.BytesIO(body), headers=headers)
    assert (await leader.read("orders", max_bytes=8 << 20))["high_watermark"] == 4


@pytest.mark.parametrize("size", [1, 500_000], ids=["relay", "http"])
async def test_idempotency_key_is_forwarded(cluster, size: int) -> None:
    _, first, second = cluster
    await first.create("orders")
    key = {"Idempotency-Key": "order-7"}
    value = "a" * size
    receipt = await first.append("orders", value, headers=key)
    assert await second.append("orders", value, headers=key) == receipt | {"duplicate": True}


async def test_follower_does_not_trim_or_delete_a_recreated_stream(cluster) -> None:
    leader, follower, _ = cluster
    stream = "/v1/streams/orders"
    first = await leader.call("PUT", stream, status=201)
    await leader.call("DELETE", stream, status=204)
    await leader.create("orders")
    await leader.append("orders", "kept")
    condition = {"Cute-If-Stream-Id": first["id"]}
    for method, path, body in ("POST", f"{stream}/trim", {"before": 1}), ("DELETE", stream, None):
        await follower.refused(method, path, "unknown_stream", json=body, headers=condition)
    assert [each["value"] for each in (await leader.read("orders"))["records"]] == ["kept"]


async def test_converted_body_is_forwarded_with_its_own_headers(cluster, monkeypatch) -> None:
    """The follower sends batches in place of the lines; a retry must not double them."""
    leader, follower, _ = cluster
    monkeypatch.setattr(Links, "is_available", lambda *_: False)
    await follower.create("orders")
    headers = {"Content-Type": "text/plain", "Idempotency-Key": "lines"}
    for _ in range(2):
        await follower.call("POST", RECORDS, status=200, data=b"a\nb", headers=headers)
    assert [each["value"] for each in (await leader.read("orders"))["records"]] == ["a", "b"]


async def test_node_that_does_not_lead_is_asked_only_once(cluster, monkeypatch) -> None:
    leader, follower, _ = cluster
    monkeypatch.setattr(forward, "LEADER_WAIT_S", 0.05)
    await leader.server.close()
    heard: list[bytes] = []
    body = b'{"code": "no_leader"}'

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            heard.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 503 \r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            await writer.drain()

    async with await asyncio.start_server(refuse, *leader.config.http):
        problem = await follower.refused("DELETE", "/v1/streams/orders", "no_leader")
    assert (problem["leader"], len(heard)) == (leader.config.id, 1)


@pytest.mark.parametrize("size", [1, 500_000], ids=["relay", "http"])
async def test_append_that_waited_is_not_sent_to_a_deposed_leader(
    cluster, monkeypatch, size
) -> None:
    leader, follower, _ = cluster
    await follower.create("orders")
    producer = await follower.call("POST", "/v1/producers", status=200, json={})
    monkeypatch.setattr(forward, "LEADER_WAIT_S", 0.05)
    monkeypatch.setattr(forward, "is_deposed", lambda *_: True)
    stamp = {"id": producer["id"], "epoch": producer["epoch"], "sequence": 0}
    body = {"records": [{"value": "a" * size}], "producer": stamp}
    await follower.refused("POST", RECORDS, "no_leader", json=body)
    assert (await leader.read("orders"))["records"] == []


async def test_leader_refusal_is_relayed_unchanged(cluster) -> None:
    _, follower, _ = cluster
    await follower.refused("POST", RECORDS, "unknown_stream", json=ONE)
    problem = await follower.refused("POST", RECORDS, "invalid_request", json={"records": []})
    assert problem["field"] == "records"


@pytest.mark.quick
async def test_any_node_accepts_every_write(cluster) -> None:
    _, follower, _ = cluster
    await follower.create("orders")
    await follower.call("POST", "/v1/producers", status=200, json={})
    await follower.call("DELETE", "/v1/streams/orders", status=204)


async def test_redirect_names_the_leaders_address_with_path_and_query(cluster) -> None:
    leader, follower, _ = cluster
    async with follower.http.post(
        follower.url(f"{RECORDS}?timeout_ms=500&redirect=1"), json=ONE, allow_redirects=False
    ) as response:
        assert response.status == 307
        assert response.headers["Location"] == f"{leader.config.http_url}{RECORDS}?timeout_ms=500"


async def test_a_redirect_can_be_followed(cluster) -> None:
    _, follower, _ = cluster
    await follower.create("orders")
    answer = await follower.call("POST", f"{RECORDS}?redirect=1", status=200, json=ONE)
    assert answer["count"] == 1


async def test_request_is_forwarded_only_once(cluster) -> None:
    _, follower, _ = cluster
    await follower.refused("POST", RECORDS, "no_leader", json=ONE, headers={"Cute-Forwarded": "n9"})


async def test_the_systems_streams_are_refused_without_asking_the_leader(cluster) -> None:
    _, follower, _ = cluster
    problem = await follower.refused("PUT", "/v1/streams/_offsets", "forbidden")
    assert problem["status"] == 403


async def test_a_leader_that_cannot_be_reached_means_refused(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    await leader.server.close()

    problem = await follower.refused("POST", RECORDS, "no_leader", json=ONE)

    assert problem["leader"] == leader.config.id
    assert leader.replica.reads.stream("orders").high_watermark == 0


async def test_append_that_waits_for_another_leader_does_not_hold_up_its_election(
    cluster, monkeypatch
) -> None:
    leader, follower, _ = cluster
    monkeypatch.setattr(forward, "LEADER_WAIT_S", 60)
    await leader.create("orders")
    await leader.server.close()
    path = f"{RECORDS}?timeout_ms=60000"
    append = asyncio.create_task(follower.call("POST", path, status=200, json=ONE))
    await asyncio.wait([append], timeout=0.1)
    await leader.replica.stop()
    leader.context.replica = None
    assert (await append)["first_offset"] == 0


async def read_head(reader: asyncio.StreamReader) -> bytes | None:
    """Return the head of an HTTP request, or None if the follower tries to open its relay."""
    first = await reader.readexactly(len(PREAMBLE))
    return None if first == PREAMBLE else first + await reader.readuntil(b"\r\n\r\n")


async def test_lost_response_is_an_unknown_outcome_and_is_not_resent(cluster) -> None:
    leader, follower, _ = cluster
    await leader.server.close()
    heard: list[bytes] = []

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if head := await read_head(reader):
                heard.append(head)

    server = await asyncio.start_server(hang_up, *leader.config.http)
    async with server:
        await follower.refused("POST", RECORDS, "outcome_unknown", json=ONE)
        await follower.refused("DELETE", "/v1/streams/orders", "outcome_unknown")
        await follower.refused("PUT", "/v1/streams/orders", "outcome_unknown")

    assert [request.split(b" ")[0] for request in heard] == [b"POST", b"DELETE", b"PUT"]


async def test_leaders_other_503_is_not_taken_for_a_refusal_to_lead(cluster) -> None:
    """`no_leader` would tell the client that nothing was written, and that it may send again."""
    leader, follower, _ = cluster
    await leader.server.close()
    heard: list[bytes] = []
    body = b'{"code": "outcome_unknown"}'

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if head := await read_head(reader):
                heard.append(head)
                writer.write(b"HTTP/1.1 503 \r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
                await writer.drain()

    server = await asyncio.start_server(respond, *leader.config.http)
    async with server, follower.http.delete(follower.url("/v1/streams/orders")) as response:
        assert await response.read() == body
    (head,) = heard
    assert f"Cute-Forwarded: {follower.config.id}".encode() in head


async def test_only_a_503_is_taken_for_a_refusal_to_lead(cluster) -> None:
    """The request would be sent again, although the leader has executed it."""
    leader, follower, _ = cluster
    await leader.server.close()
    body = b'{"code": "no_leader"}'

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if await read_head(reader):
                writer.write(b"HTTP/1.1 200 \r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
                await writer.drain()

    async with await asyncio.start_server(respond, *leader.config.http):
        await follower.call("DELETE", "/v1/streams/orders", status=200)


async def test_a_leader_that_hangs_is_waited_for_until_another_leads(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    await leader.server.close()
    heard = asyncio.Event()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if await read_head(reader):
                heard.set()
                await reader.read()

    async with await asyncio.start_server(hang, *leader.config.http):
        path = f"{RECORDS}?timeout_ms=60000"
        asking = asyncio.create_task(follower.refused("POST", path, "outcome_unknown", json=ONE))
        await heard.wait()
        assert not asking.done()
        await leader.replica.stop()
        async with asyncio.timeout(60):
            await asking


async def test_an_append_waits_for_the_next_leader(cluster) -> None:
    leader, follower, other = cluster
    await leader.create("orders")
    await leader.replica.stop()
    leader.context.replica = None

    async with asyncio.timeout(60):
        while (await attempt(follower)) != 200:
            pass

    assert (await other.read("orders", consistency="linearizable"))["high_watermark"] >= 1


async def attempt(node) -> int:
    async with node.http.post(node.url(RECORDS), json=ONE) as response:
        assert response.status in (200, 503), await response.text()
        return response.status


async def test_a_linearizable_read_on_a_follower_shows_what_was_acknowledged(cluster) -> None:
    leader, *followers = cluster
    await leader.create("orders")
    for count in range(1, 6):
        await leader.append("orders", "a")
        for follower in followers:
            page = await follower.read("orders", consistency="linearizable")
            assert page["high_watermark"] == count


async def test_a_session_token_makes_a_follower_wait_for_it(cluster) -> None:
    leader, *followers = cluster
    await leader.create("orders")
    for count in range(1, 6):
        receipt = await leader.append("orders", "a")
        for follower in followers:
            page = await follower.read("orders", after=receipt["index"])
            assert page["high_watermark"] >= count
            assert page["index"] >= receipt["index"]


async def test_stream_just_created_on_another_node_is_found(cluster) -> None:
    leader, *followers = cluster
    for number in range(5):
        await leader.create(f"s{number}")
        for follower in followers:
            await follower.call("GET", f"/v1/streams/s{number}", status=200)


async def test_follower_can_look_up_an_idempotency_key(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    receipt = await leader.append("orders", "a", headers={"Idempotency-Key": "order-7"})
    found = await follower.call("GET", "/v1/streams/orders/idempotency/order-7", status=200)
    assert found["first_offset"] == receipt["first_offset"]


async def test_follower_beyond_the_staleness_bound_refuses_the_read(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    query = {"consistency": "bounded", "max_lag_ms": 0}
    async with asyncio.timeout(60):
        while True:
            async with follower.http.get(follower.url(RECORDS), params=query) as response:
                problem = await response.json(content_type=None)
                if response.status == 503:
                    break
    assert problem["code"] == "too_stale"
    assert problem["lag_ms"] > problem["max_lag_ms"]


async def test_leadership_moves_by_a_request_to_any_node(cluster) -> None:
    _, follower, other = cluster
    answer = await other.call(
        "POST", "/v1/cluster/leader", status=200, json={"node": follower.config.id}
    )
    assert answer == {"leader": follower.config.id}


async def hand_over(node, target: str) -> None:
    """Request a transfer from `node` until `target` leads; a 503 is valid during the transfer."""
    status = 503
    async with asyncio.timeout(60):
        while status == 503:
            url = node.url("/v1/cluster/leader")
            async with node.http.post(url, json={"node": target}) as response:
                status, text = response.status, await response.text()
    assert status == 200, text


async def test_appends_during_leadership_transfer_report_accurate_outcomes(cluster) -> None:
    leader, follower, other = cluster
    await leader.create("orders")
    statuses: list[int] = []

    async def keep_appending(node) -> None:
        for _ in range(40):
            async with node.http.post(node.url(RECORDS), json=ONE) as response:
                statuses.append(response.status)

    writers = asyncio.gather(*(keep_appending(node) for node in cluster for _ in range(4)))
    for target in (follower, other, leader):
        await hand_over(other, target.config.id)
    await writers

    assert set(statuses) <= {200, 503, 504}
    written = (await other.read("orders", consistency="linearizable"))["high_watermark"]
    assert statuses.count(200) <= written <= statuses.count(200) + statuses.count(504)


async def test_every_node_lists_all_nodes_with_their_addresses(cluster) -> None:
    for node in cluster:
        status = await node.call("GET", "/v1/cluster", status=200)
        listed = {member["id"]: member["http"] for member in status["nodes"]}
        known = {other.config.id: other.config.http_url for other in cluster}
        assert {name: url for name, url in listed.items() if url} == {
            name: known[name] for name, url in listed.items() if url
        }
        assert listed.keys() == known.keys()
