"""The framed protocol of a real node, at the byte level."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from functools import partial

import msgpack
import pytest

from cute_logger import Record
from cute_logger.client.protocol.batches import pack_rows, to_row
from cute_logger.node.requests import binary_connection
from cute_logger.node.requests.writes.write import Write
from support.door import (
    APPEND,
    HELLO,
    PREAMBLE,
    PROBLEM,
    RECEIPT,
    DoorEnd,
    append,
    batch,
    door,
    frame,
)

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

KIB, MIB = 1024, 1024 * 1024


@pytest.mark.quick
async def test_a_node_greets_and_answers_an_append_with_its_receipt(node) -> None:
    await node.create("orders")
    async with door(node.config.http) as end:
        hello = await end.frame()
        assert (hello.request_id, hello.kind) == (0, HELLO)
        assert hello.body() == {
            "version": 1,
            "node": "n1",
            "leader": "n1",
            "frame_bytes_max": 8 * MIB + 64 * KIB,
            "requests_max": 1024,
            "has_partition_names": True,
            "counts_calls": True,
            "pushes_log": True,
            "cluster": node.replica.status.cluster_id,
            "beat_ms": 750,
        }
        end.send(append(7, batch(b"a", b"b")))
        answer = await end.frame()
    assert (answer.request_id, answer.kind) == (7, RECEIPT)
    receipt = answer.body()["receipt"]
    assert receipt.pop("timestamp") > 0
    assert receipt.pop("term") == node.replica.status.term
    assert receipt.pop("index") == node.replica.status.applied_index
    assert receipt.pop("id") == node.replica.reads.stream("orders").id
    assert receipt == {
        "stream": "orders",
        "first_offset": 0,
        "last_offset": 1,
        "count": 2,
        "duplicate": False,
        "durability": "quorum",
    }
    cluster = {"node": "n1", "leader": "n1", "term": node.replica.status.term}
    assert answer.body() | {"receipt": 0, "index": 0} == cluster | {"receipt": 0, "index": 0}
    page = await node.read("orders")
    assert [record["value"] for record in page["records"]] == ["a", "b"]


@pytest.mark.quick
async def test_literal_bytes_are_an_append(node) -> None:
    await node.create("orders")
    head = b"\x82\xa6stream\xa6orders\xaatimeout_ms\xcd\x13\x88"
    raw = batch(b"a")
    size = 4 + 1 + 2 + len(head) + len(raw)
    sent = size.to_bytes(4, "little") + b"\x05\x00\x00\x00" + b"\x02"
    async with door(node.config.http, b"CUTE\x00\x00\x01\n") as end:
        end.send(sent + len(head).to_bytes(2, "little") + head + raw)
        assert (await end.frame()).kind == HELLO
        answer = await end.frame()
    assert (answer.request_id, answer.kind) == (5, RECEIPT)


@pytest.mark.parametrize("piece", [1, 3, 7, 50])
async def test_frames_may_come_in_pieces(node, piece) -> None:
    await node.create("orders")
    sent = append(1, batch(b"a")) + append(2, batch(b"b" * 300)) + append(3, batch(b"c"))
    async with door(node.config.http, b"") as end:
        whole = PREAMBLE + sent
        for at in range(0, len(whole), piece):
            end.send(whole[at : at + piece])
            await end.writer.drain()
            await asyncio.sleep(0)
        assert (await end.frame()).kind == HELLO
        answers = await end.frames(3)
    assert {each.kind for each in answers.values()} == {RECEIPT}
    assert (await node.read("orders"))["next_offset"] == 3


@pytest.mark.quick
async def test_many_appends_at_once_keep_their_order(node) -> None:
    await node.create("orders")
    async with door(node.config.http) as end:
        assert (await end.frame()).kind == HELLO
        end.send(*(append(n, batch(b"%d" % n)) for n in range(1, 2501)))
        answers = await end.frames(2500)
        firsts = [answers[n].body()["receipt"]["first_offset"] for n in range(1, 2501)]
    assert firsts == list(range(2500))
    assert node.context.bodies.taken == 0
    assert node.context.in_flight == 0


async def test_duplicate_append_gets_its_original_receipt(node) -> None:
    await node.create("orders")
    body = batch(b"a", stamp=(9, 0, 0))
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, body), append(2, body))
        answers = await end.frames(2)
    assert [answers[n].body()["receipt"]["duplicate"] for n in (1, 2)] == [False, True]
    assert (await node.read("orders"))["next_offset"] == 1


async def test_conditions_and_keys_behave_as_over_http(node) -> None:
    await node.create("orders")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a"), if_offset=0, idempotency_key="k"))
        assert (await end.frame()).kind == RECEIPT
        end.send(append(2, batch(b"a"), idempotency_key="k"))
        assert (await end.frame()).body()["receipt"]["duplicate"]
        end.send(append(3, batch(b"b"), if_offset=0))
        problem = (await end.frame()).problem()
        assert (problem["code"], problem["actual"]) == ("condition_failed", 1)
        end.send(append(4, batch(b"b"), **{"if": '{"unchanged": {"key": "k", "since": -1}}'}))
        assert (await end.frame()).kind == RECEIPT
    used = await node.call("GET", "/v1/streams/orders/idempotency/k", status=200)
    assert used["first_offset"] == 0


async def test_batches_validated_on_another_thread_keep_their_order(node) -> None:
    """A batch that overtook an earlier one of its producer would be refused and sent again."""
    await node.create("orders")
    large, small = [bytes(KIB)] * 1100, [b"small"]
    sent = [large, small, large, large, small, small, large, small]
    frames = [
        append(n, batch(*values, stamp=(9, 0, n - 1))) for n, values in enumerate(sent, start=1)
    ]
    async with door(node.config.http) as end:
        await end.frame()
        end.send(*frames)
        answers = await end.frames(len(sent))
    assert {each.kind for each in answers.values()} == {RECEIPT}
    counts = [answers[n].body()["receipt"]["count"] for n in range(1, len(sent) + 1)]
    assert counts == [len(values) for values in sent]
    firsts = [answers[n].body()["receipt"]["first_offset"] for n in range(1, len(sent) + 1)]
    assert firsts == sorted(firsts)
    assert node.context.bodies.taken == 0


async def test_refused_large_batch_blocks_no_other_append(node) -> None:
    await node.create("orders")
    wrong = batch(*[bytes(KIB)] * 1100)[:-1] + b"?"
    late = batch(*[bytes(KIB)] * 1100)
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, wrong), append(2, late, stream="nowhere"), append(3, batch(b"small")))
        answers = await end.frames(3)
    assert [answers[n].kind for n in (1, 2, 3)] == [PROBLEM, PROBLEM, RECEIPT]
    assert node.context.bodies.taken == 0


WRONG_REQUESTS = {
    "no batch": (append(1, b"nonsense"), "invalid_request", "body"),
    "a checksum": (append(1, batch(b"a")[:-1] + b"?"), "invalid_request", "crc"),
    "the stream's name": (append(1, batch(b"a"), stream="A/B"), "invalid_request", "stream"),
    "a stream": (append(1, batch(b"a"), stream="other"), "unknown_stream", None),
    "the system's stream": (append(1, batch(b"a"), stream="_x"), "forbidden", None),
    "an unknown member": (append(1, batch(b"a"), more=1), "invalid_request", "head"),
    "a timeout": (append(1, batch(b"a"), timeout_ms=0), "invalid_request", "head"),
    "a key": (append(1, batch(b"a"), idempotency_key="a b"), "invalid_request", "idempotency_key"),
    "a condition": (append(1, batch(b"a"), **{"if": "{"}), "invalid_request", "if"),
    "a head that is no text": (
        frame(1, APPEND, b"\x0b\x00\x81\xa6stream\xa1\xff"),
        "invalid_request",
        "head",
    ),
    "a head behind its frame": (frame(1, APPEND, b"\xff\x00\x80"), "invalid_request", "head"),
    "no head": (frame(1, APPEND, b"\x01"), "invalid_request", "head"),
    "an unknown kind": (frame(1, 9, b"?"), "invalid_request", "kind"),
    "a node's kind": (frame(1, RECEIPT, b""), "invalid_request", "kind"),
}


@pytest.mark.parametrize("name", WRONG_REQUESTS)
async def test_a_wrong_request_is_refused_and_the_next_is_served(node, name) -> None:
    sent, code, field = WRONG_REQUESTS[name]
    await node.create("orders")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(sent)
        answer = await end.frame()
        problem = answer.problem()
        assert answer.request_id == 1
        assert problem["code"] == code, problem
        assert problem.get("field") == field
        assert problem["side_effect"] == "none"
        assert problem["request_id"]
        end.send(append(2, batch(b"a")))
        assert (await end.frame()).kind == RECEIPT
    assert node.context.bodies.taken == 0


@pytest.mark.parametrize("size", [0, 4, 8 * MIB + 64 * KIB + 1, 2**32 - 1])
async def test_malformed_frame_closes_the_connection(node, size) -> None:
    async with door(node.config.http) as end:
        await end.frame()
        end.send(struct.pack("<IIB", size, 3, APPEND))
        answer = await end.frame()
        assert answer.request_id == 0
        assert answer.problem()["field"] == "frame"
        await end.until_closed()
    await node.until(lambda: not node.context.connections.non_http)


async def test_requests_before_a_malformed_frame_are_executed(node) -> None:
    await node.create("orders")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a")) + struct.pack("<IIB", 0, 3, APPEND))
        await end.until_closed()
    await node.until(lambda: node.context.in_flight == 0)
    assert (await node.read("orders"))["next_offset"] == 1


async def test_another_version_is_refused(node) -> None:
    async with door(node.config.http, b"CUTE\x00\x00\x02\n") as end:
        problem = (await end.frame()).problem()
        assert problem["field"] == "preamble"
        assert "version 1" in problem["detail"]
        await end.until_closed()


async def test_partial_preamble_match_is_handled_as_http(node) -> None:
    async with door(node.config.http, b"CUTE") as end:
        end.send(b" / HTTP/1.1\r\nHost: x\r\n\r\n")
        async with asyncio.timeout(60):
            assert (await end.reader.read(1000)).startswith(b"HTTP/1.0 400")


async def test_a_connection_without_a_frame_is_closed(node, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.node.requests.slot.FIRST_REQUEST_TIMEOUT_S", 0.05)
    async with door(node.config.http) as end:
        await end.until_closed()
    await node.until(lambda: node.context.connections.count == 0)


async def test_incomplete_frame_times_out(node, monkeypatch) -> None:
    monkeypatch.setattr(binary_connection, "WATCH_S", 0.05)
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a"))[:-1])
        await node.until(lambda: node.context.bodies.taken > 0)
        assert (await end.frame()).problem()["field"] == "frame"
        await end.until_closed()
    await node.until(lambda: node.context.bodies.taken == 0)


async def test_frame_after_an_idle_period_gets_a_full_timeout(node) -> None:
    await node.create("orders")
    sent = append(1, batch(b"a"))
    async with door(node.config.http) as end:
        await end.frame()
        (transport,) = node.context.connections.non_http
        protocol = transport.get_protocol()
        for _ in range(3):
            protocol._check_progress()
        end.send(sent[:-1])
        await node.until(lambda: node.context.bodies.taken > 0)
        protocol._check_progress()
        end.send(sent[-1:])
        assert (await end.frame()).kind == RECEIPT


async def test_idle_connection_is_eventually_closed(node, monkeypatch) -> None:
    monkeypatch.setattr(binary_connection, "WATCH_S", 0.05)
    monkeypatch.setattr(binary_connection, "IDLE_S", 0.2)
    await node.create("orders")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a")))
        assert (await end.frame()).kind == RECEIPT
        await end.until_closed()


async def test_frames_count_against_the_budget_as_they_arrive(start_node) -> None:
    node = await start_node(body_bytes_max=MIB, bodies_bytes_max=MIB)
    await node.create("orders")
    large = append(1, batch(bytes(600 * KIB)))
    async with door(node.config.http) as holding, door(node.config.http) as end:
        await holding.frame()
        await end.frame()
        holding.send(large[:-1])
        await node.until(lambda: node.context.bodies.taken == len(large) - 1)
        end.send(large)
        answer = await end.frame()
        assert answer.request_id == 1
        assert answer.problem()["code"] == "throttled"
        assert answer.body()["retry_after_s"] == 1
        end.send(append(2, batch(b"small enough")))
        assert (await end.frames(1))[2].kind == RECEIPT
        holding.send(large[-1:])
        assert (await holding.frame()).kind == RECEIPT
    await node.until(lambda: node.context.bodies.taken == 0)


async def test_requests_in_flight_are_bounded(node, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.node.frames.connection.REQUESTS_MAX", 4)
    await node.create("orders")
    largest = 0
    begin = Write.begin

    def counted(write: Write, began: float) -> None:
        nonlocal largest
        begin(write, began)
        largest = max(largest, node.context.in_flight)

    monkeypatch.setattr(Write, "begin", counted)
    async with door(node.config.http) as end:
        assert (await end.frame()).body()["requests_max"] == 4
        end.send(*(append(n, batch(b"%d" % n)) for n in range(1, 101)))
        answers = await end.frames(100)
    assert {each.kind for each in answers.values()} == {RECEIPT}
    assert largest == 4


async def _flood(end: DoorEnd, request_bytes: int) -> None:
    """Send requests until the connection is closed."""
    request = append(1, b"no batch", stream="x" * (request_bytes - 60))
    while True:
        end.send(request * 100)
        await end.writer.drain()


async def test_client_that_reads_no_responses_is_paused_and_disconnected(node, monkeypatch) -> None:
    monkeypatch.setattr(binary_connection, "WATCH_S", 0.5)
    async with door(node.config.http) as end:
        with pytest.raises(ConnectionError):
            await _flood(end, 200)
        await node.until(lambda: node.context.connections.count == 0)
    assert node.context.in_flight == 0
    assert node.context.bodies.taken == 0


async def test_connections_beyond_the_limit_get_an_error(start_node) -> None:
    node = await start_node(connections_max=1)
    await node.create("orders")
    await node.http.close()
    async with door(node.config.http) as first:
        assert (await first.frame()).kind == HELLO
        first.send(frame(1, 5, msgpack.packb({"stream": "orders", "credit": 1000})))
        await first.frame()
        async with door(node.config.http) as second:
            assert (await second.frame()).problem()["code"] == "throttled"
            await second.until_closed()
    await node.until(lambda: node.context.connections.count == 0)


async def test_stopping_node_finishes_in_flight_requests_and_refuses_the_rest(
    node, monkeypatch
) -> None:
    await node.create("orders")
    held: list[Callable[[], None]] = []
    submit = node.replica.writes.submit_appends
    monkeypatch.setattr(
        node.replica.writes, "submit_appends", lambda *a, **k: held.append(partial(submit, *a, **k))
    )
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a")))
        await node.until(lambda: bool(held))
        draining = asyncio.ensure_future(node.server.drain(5))
        await node.until(lambda: node.context.stopping)
        end.send(append(2, batch(b"b")))
        assert (await end.frames(1))[2].problem()["code"] == "shutting_down"
        assert not draining.done()
        held[0]()
        assert await draining
        assert (await end.frames(1))[1].kind == RECEIPT
        await node.server.close()
        await end.until_closed()


async def test_recovering_node_reports_its_state(bare_node) -> None:
    async with door(bare_node.config.http) as end:
        assert (await end.frame()).body()["leader"] is None
        end.send(append(1, batch(b"a")))
        problem = (await end.frame()).problem()
    assert (problem["code"], problem["reason"]) == ("not_ready", "recovering")


async def test_follower_reports_the_leader_address(cluster) -> None:
    leader, follower = cluster[:2]
    async with door(follower.config.http) as end:
        assert (await end.frame()).body()["leader"] == leader.config.id
        end.send(append(1, batch(b"a")))
        problem = (await end.frame()).problem()
    assert problem["code"] == "no_leader"
    assert problem["side_effect"] == "none"
    assert problem["leader"] == leader.config.id
    assert problem["leader_http"] == leader.config.http_url


async def test_append_without_a_majority_times_out_as_unknown(cluster) -> None:
    leader = cluster[0]
    await leader.create("orders")
    async with door(leader.config.http) as end:
        await end.frame()
        for follower in cluster[1:]:
            await follower.replica.stop()
        end.send(append(1, batch(b"a"), timeout_ms=50))
        problem = (await end.frame()).problem()
    assert (problem["code"], problem["side_effect"]) == ("outcome_unknown", "maybe")


async def test_appends_that_arrive_together_time_out_separately(cluster) -> None:
    leader = cluster[0]
    await leader.create("orders")
    async with door(leader.config.http) as end:
        await end.frame()
        for follower in cluster[1:]:
            await follower.replica.stop()
        timeouts = enumerate((60_000, 50, 50, 60_000), 1)
        end.send(*(append(n, batch(b"a"), timeout_ms=ms) for n, ms in timeouts))
        first = [await end.frame() for _ in range(2)]
    assert [each.request_id for each in first] == [2, 3]
    assert {each.problem()["side_effect"] for each in first} <= {"maybe", "none"}


async def test_conditional_append_keeps_its_place_among_those_that_arrive_with_it(node) -> None:
    await node.create("orders")
    unchanged = {"if": '{"unchanged": {"key": "k", "since": -1}}'}
    async with door(node.config.http) as end:
        await end.frame()
        end.send(
            append(1, batch(b"a")), append(2, batch(b"b"), **unchanged), append(3, batch(b"c"))
        )
        responses = await end.frames(3)
    assert [responses[n].body()["receipt"]["first_offset"] for n in (1, 2, 3)] == [0, 1, 2]


@pytest.mark.parametrize("odd", ["nothing", "unknown stream", "large record", "passed offset"])
async def test_appends_that_arrive_together_succeed_or_fail_separately(node, odd) -> None:
    await node.create("orders", **{"max.message.bytes": 100})
    await node.create("other")
    sent = {
        "nothing": (append(4, batch(b"x"), if_offset=9), "condition_failed"),
        "unknown stream": (append(4, batch(b"x"), stream="missing"), "unknown_stream"),
        "large record": (append(4, batch(b"x" * 101)), "record_too_large"),
        "passed offset": (append(4, batch(b"x"), if_offset=0), "condition_failed"),
    }
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a")))
        await end.frame()
        end.send(
            append(2, batch(b"b", b"c"), idempotency_key="k"),
            append(3, batch(b"d"), stream="other"),
            sent[odd][0],
            append(5, batch(b"b", b"c"), idempotency_key="k"),
            append(6, batch(b"e"), if_offset=3),
        )
        responses = await end.frames(5)
    assert responses.pop(4).problem()["code"] == sent[odd][1]
    receipts = {n: each.body()["receipt"] for n, each in responses.items()}
    assert {
        n: (each["stream"], each["first_offset"], each["duplicate"]) for n, each in receipts.items()
    } == {
        2: ("orders", 1, False),
        3: ("other", 0, False),
        5: ("orders", 1, True),
        6: ("orders", 3, False),
    }
    assert [each["value"] for each in (await node.read("orders"))["records"]] == list("abce")
    assert (node.context.in_flight, node.context.bodies.taken) == (0, 0)


async def test_a_condition_sees_the_append_that_arrived_just_before_it(node) -> None:
    await node.create("orders")
    keyed = pack_rows([to_row(Record(b"a", key=b"k"))]).with_stamp()
    condition = {"if": '{"unchanged": {"key": "k", "since": -1}}'}
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, keyed), append(2, batch(b"b"), **condition))
        responses = await end.frames(2)
    assert responses[1].kind == RECEIPT
    assert responses[2].problem()["code"] == "condition_failed"


async def test_metrics_count_framed_requests_separately(node) -> None:
    await node.create("orders")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"a")), append(2, b"nonsense"), append(3, batch(b"b")))
        await end.frames(3)
    async with node.http.get(node.url("/metrics")) as response:
        text = await response.text()
    counted = 'cute_http_requests_total{method="APPEND",route="door",status="%s"} %d.0'
    assert counted % ("2xx", 2) in text
    assert counted % ("4xx", 1) in text
    assert 'cute_http_request_seconds_count{method="APPEND",route="door"} 3.0' in text
