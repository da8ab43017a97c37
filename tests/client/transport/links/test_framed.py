"""The client's framed connections to scripted nodes."""

from __future__ import annotations

import asyncio
import gc
import weakref

import msgpack
import pytest

from cute_logger.client import AsyncClient, Refused
from cute_logger.client.protocol.frames import (
    Frame,
    MalformedFrame,
    append_frame,
    split_frames,
)
from cute_logger.client.transport.links import framed_pool
from cute_logger.client.transport.links.failures import NoResponse, NotSent
from cute_logger.client.transport.links.framed_pool import FramedAppend, FramedPool
from support.door import APPEND, DoorEnd, ScriptedDoor, problem, receipt
from support.door import Frame as Came
from support.ports import free_ports

pytestmark = [pytest.mark.interpreter, pytest.mark.usefixtures("frames_at_once")]

APPEND_TO_ORDERS = FramedAppend("orders")


async def silence(end: DoorEnd, came: Came) -> None:
    """Never respond."""


async def answer(end: DoorEnd, came: Came) -> None:
    end.send(receipt(came.request_id))


async def hang_up(end: DoorEnd, came: Came) -> None:
    raise ConnectionError


def ask(pool: FramedPool, url: str, timeout_s: float = 5.0):
    return pool.append(
        url, APPEND_TO_ORDERS, b"batch", cluster=None, timeout_s=timeout_s, timeout_ms=400
    )


@pytest.fixture
async def pool():
    pool = FramedPool()
    yield pool
    await pool.close()


def test_append_frame_has_the_expected_bytes() -> None:
    assert append_frame(5, FramedAppend("s").head(400), b"batch") == (
        b"\x24\x00\x00\x00" + b"\x05\x00\x00\x00" + b"\x02"
        b"\x18\x00" + b"\x82\xa6stream\xa1s\xaatimeout_ms\xcd\x01\x90" + b"batch"
    )


def test_frame_header_contains_only_the_given_fields() -> None:
    head = FramedAppend("s", if_offset=3, condition="{}", idempotency_key="k").head(7)
    assert msgpack.unpackb(head) == {
        "stream": "s",
        "timeout_ms": 7,
        "if_offset": 3,
        "if": "{}",
        "idempotency_key": "k",
    }


def test_frames_are_split_at_their_boundaries() -> None:
    first = b"\x06\x00\x00\x00" + b"\x01\x00\x00\x00" + b"\x03" + b"a"
    second = b"\x05\x00\x00\x00" + b"\x02\x00\x00\x00" + b"\x04"
    for end in range(len(second)):
        whole, rest = split_frames(first + second[:end])
        assert whole == [Frame(1, 3, b"a")]
        assert rest == second[:end]
    assert split_frames(first + second) == ([Frame(1, 3, b"a"), Frame(2, 4, b"")], b"")


@pytest.mark.parametrize("size", [0, 4, (17 << 20) + 1])
def test_malformed_frame_is_refused(size: int) -> None:
    with pytest.raises(MalformedFrame):
        split_frames(size.to_bytes(4, "little") + bytes(5))


async def test_many_appends_share_one_connection(pool) -> None:
    async with ScriptedDoor(answer) as node:
        answers = await asyncio.gather(*(ask(pool, node.url) for _ in range(50)))
        assert node.connections == 1
        assert {each.kind for each in node.appends} == {APPEND}
        assert all(each is not None and each.failure() is None for each in answers)


async def test_responses_may_arrive_out_of_order(pool) -> None:
    async def in_pairs(end: DoorEnd, came: Came) -> None:
        if len(node.appends) == 2:
            first, second = (each.request_id for each in node.appends)
            end.send(receipt(second, first_offset=2), receipt(first, first_offset=1))

    async with ScriptedDoor(in_pairs) as node:
        answers = await asyncio.gather(ask(pool, node.url), ask(pool, node.url))
    assert [each.parse_body()["first_offset"] for each in answers if each] == [1, 2]


async def test_connect_failure_counts_as_not_sent(pool) -> None:
    (port,) = free_ports(1)
    with pytest.raises(NotSent):
        await ask(pool, f"http://127.0.0.1:{port}")


async def test_broken_connection_leaves_all_sent_requests_unanswered(pool) -> None:
    async def third_time(end: DoorEnd, came: Came) -> None:
        if len(node.appends) == 3:
            raise ConnectionError

    async with ScriptedDoor(third_time) as node:
        asked = [ask(pool, node.url) for _ in range(3)]
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
        assert [type(each) for each in outcomes] == [NoResponse] * 3
        node._play = answer
        assert await ask(pool, node.url) is not None
        assert node.connections == 2


async def test_a_lost_connection_leaves_nothing_to_the_garbage_collector(pool) -> None:
    """The garbage collector runs rarely, and batches and buffers are large."""

    async def lose() -> weakref.ref[object]:
        connection = await pool.connection_to(node.url, None, 5)
        pages = connection.follow(node.url, "orders", None, None, None)
        append = connection.append(APPEND_TO_ORDERS.head(400), b"batch", 5)
        await asyncio.gather(pages.page(5), append, return_exceptions=True)
        pages.close()
        pool._connections.clear()
        return weakref.ref(connection)

    gc.disable()
    try:
        async with ScriptedDoor(hang_up) as node:
            lost = await lose()
            await asyncio.sleep(0)
            assert lost() is None
    finally:
        gc.enable()


async def test_request_times_out_without_a_response(pool) -> None:
    async with ScriptedDoor(silence) as node:
        assert await pool.connection_to(
            node.url, None, 5.0
        )  # which may take longer than the answer has
        with pytest.raises(NoResponse):
            await ask(pool, node.url, timeout_s=0.05)


async def test_silent_connection_is_abandoned(pool, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.client.transport.links.framed.SILENCE_S", 0.01)
    async with ScriptedDoor(silence) as node:
        long = asyncio.ensure_future(ask(pool, node.url))
        while not node.appends:
            await asyncio.sleep(0.005)
        with pytest.raises(NoResponse):
            await ask(pool, node.url, timeout_s=0.05)
        with pytest.raises(NoResponse):
            await long
        node._play = answer
        assert await ask(pool, node.url) is not None
        assert node.connections == 2


async def test_late_response_is_discarded(pool) -> None:
    async def late(end: DoorEnd, came: Came) -> None:
        if len(node.appends) == 2:
            end.send(*(receipt(each.request_id, each.request_id) for each in node.appends))

    async with ScriptedDoor(late) as node:
        assert await pool.connection_to(
            node.url, None, 5.0
        )  # which may take longer than the answer has
        with pytest.raises(NoResponse):
            await ask(pool, node.url, timeout_s=0.05)
        second = await ask(pool, node.url)
    assert second is not None
    assert second.parse_body()["first_offset"] == node.appends[1].request_id


async def test_node_that_stops_reading_gets_no_more_appends(pool) -> None:
    """An append counts as not sent if none of its bytes were written."""
    stuck = asyncio.Event()

    async def stop_reading(end: DoorEnd, came: Came) -> None:
        await stuck.wait()

    async with ScriptedDoor(stop_reading) as node:
        large = bytes(4 << 20)
        asked = [
            pool.append(
                node.url, APPEND_TO_ORDERS, large, cluster=None, timeout_s=0.5, timeout_ms=400
            )
            for _ in range(12)
        ]
        assert await pool.connection_to(
            node.url, None, 5.0
        )  # or the first one may have no time left
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
        stuck.set()
    kinds = [type(each) for each in outcomes]
    assert set(kinds) == {NoResponse, NotSent}
    assert kinds[0] is NoResponse
    assert kinds[-1] is NotSent


async def test_missing_greeting_counts_as_not_sent(pool, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.client.transport.links.framed_pool.CONNECT_TIMEOUT_S", 0.05)
    async with ScriptedDoor(answer, greets=False) as node:
        with pytest.raises(NotSent):
            await ask(pool, node.url)
        assert await ask(pool, node.url) is None
        assert not node.appends


async def test_http_only_node_falls_back_to_http(node) -> None:
    async with AsyncClient([node.url]) as log:
        for value in ("a", "b"):
            assert (await log.produce("orders", value)).stream == "s"
    assert node.values == [b"a", b"b"]


async def test_url_with_a_path_uses_http(pool) -> None:
    assert await ask(pool, "http://127.0.0.1:1/behind/a/path") is None


async def test_a_refusal_is_the_same_as_over_http() -> None:
    async def refuse(end: DoorEnd, came: Came) -> None:
        end.send(problem(came.request_id, 404, "unknown_stream"))

    async with ScriptedDoor(refuse) as node, AsyncClient([node.url]) as log:
        with pytest.raises(Refused) as caught:
            await log.produce("orders", "a", idempotency_key="k")
    assert caught.value.code == "unknown_stream"


async def test_redirected_client_stays_with_the_leader() -> None:
    async with ScriptedDoor(answer) as leader:

        async def send_on(end: DoorEnd, came: Came) -> None:
            told = {"leader": "n1", "leader_http": leader.url}
            end.send(problem(came.request_id, 503, "no_leader", **told))

        async with ScriptedDoor(send_on) as follower, AsyncClient([follower.url]) as log:
            for _ in range(3):
                await log.produce("orders", "a", idempotency_key="k")
            assert len(follower.appends) == 1
            assert len(leader.appends) == 3


async def test_framed_append_is_retried_after_a_lost_response() -> None:
    async def once_more(end: DoorEnd, came: Came) -> None:
        if len(node.appends) == 1:
            raise ConnectionError
        end.send(receipt(came.request_id, first_offset=4))

    async with ScriptedDoor(once_more) as node, AsyncClient([node.url]) as log:
        assert (await log.produce("orders", "a", idempotency_key="k")).first_offset == 4
    first, second = (each.payload for each in node.appends)
    assert first[-60:] == second[-60:]


async def test_appends_on_one_connection_time_out_each_at_its_own_time(pool) -> None:
    async with ScriptedDoor(silence) as node:
        assert await pool.connection_to(node.url, None, 5.0)
        long, *short = (asyncio.ensure_future(ask(pool, node.url, s)) for s in (600, 0.1, 0.02))
        async with asyncio.timeout(60):
            outcomes = await asyncio.gather(*short, return_exceptions=True)
        assert [type(each) for each in outcomes] == [NoResponse] * 2
        long.cancel()
        await asyncio.gather(long, return_exceptions=True)


async def test_opening_that_is_cancelled_as_the_hello_arrives_closes_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pool, opened, connect = framed_pool.FramedPool(), [], framed_pool.connect_protocol

    async def connect_until_hello(*arguments):
        opened.append(connection := await connect(*arguments))
        opening = asyncio.current_task()
        connection.hello.add_done_callback(lambda _: opening.cancel())  # as `close` does
        return connection

    monkeypatch.setattr(framed_pool, "connect_protocol", connect_until_hello)
    async with ScriptedDoor(answer) as node:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(pool._open(node.url))
        await pool.close()
        assert opened[0]._transport.is_closing()
