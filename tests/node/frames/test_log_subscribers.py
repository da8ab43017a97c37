"""Pushed pages of the global order: the frames, and the client that prefers them to long polls."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import msgpack
import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend, Unauthenticated, UnknownStream
from cute_logger.client.global_order import pushed_log
from cute_logger.client.global_order.source import NodePages
from cute_logger.client.models import log as log_models
from cute_logger.client.models.log import LogPage, log_page_from
from cute_logger.client.transport.links import framed
from cute_logger.common import frames
from cute_logger.node.frames import log_subscribers, responses
from support.door import PROBLEM, Frame, door, frame
from support.waiting import until

pytestmark = pytest.mark.slow

PAGE, CREDIT, FOLLOW_LOG = 6, 7, 10


def follow_log(query: str, credit: int = 1 << 20) -> bytes:
    return frame(1, FOLLOW_LOG, msgpack.packb({"query": query, "credit": credit}))


def page_of(came: Frame) -> LogPage:
    assert came.kind == PAGE, came
    size = struct.unpack_from("<H", came.payload)[0]
    return log_page_from(came.payload[2 + size :], is_down=False)


def values(page: LogPage) -> list[bytes | None]:
    return [record.value for record in page.records]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("orders", partitions=2)
        await client.produce("orders@0", "first")
        yield client


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The options of each request for a page."""
    asked, request = [], NodePages.log_page

    def log_page(self: NodePages, options: Any, *rest: Any) -> Any:
        asked.append(options)
        return request(self, options, *rest)

    monkeypatch.setattr(NodePages, "log_page", log_page)
    return asked


def subscribers(node: Any) -> list[Any]:
    return [each for each in node.context.readers._readers if hasattr(each, "add_credit")]


async def pushed_tail(log: AsyncClient, streams: str = "orders") -> Any:
    """Return a tail that has had its first page, and a pushed one."""
    pages = log.tail_log_pages(streams)
    await anext(pages)
    await log.produce("orders@1", "second")
    assert values(await anext(pages)) == [b"second"]
    return pages


@pytest.mark.quick
async def test_matches_are_pushed_within_the_credit_and_heartbeats_advance(node, log) -> None:
    async with door(node.config.http) as end:
        await end.frame()
        end.send(follow_log("streams=orders&after=1&key=k", credit=1))
        first = page_of(await end.frame())
        assert (values(first), first.streams, first.more) == ([], 2, False)
        for name, value in ("orders@1", b"a"), ("orders@0", b"b"):
            await log.produce(name, [Record(value, b"k"), Record(b"other")])
        end.send(frame(1, CREDIT, struct.pack("<I", 10_000)))
        second = page_of(await end.frame())
        assert (values(second), second.after) == ([b"a", b"b"], first.next)
        last = await log.produce("orders@1", "other")
        while (beat := page_of(await end.frame())).next < last.index:
            assert not beat.records


@pytest.mark.parametrize(
    "extra",
    ["after=0", "until=9", "order=desc", "consistency=linearizable", "within=1.0.0.0", "x=1"],
)
async def test_only_the_rest_of_an_endless_read_is_pushed(node, extra) -> None:
    async with door(node.config.http) as end:
        await end.frame()
        end.send(follow_log(extra if "after" in extra else f"after=1&{extra}"))
        came = await end.frame()
        assert came.kind == PROBLEM
        assert msgpack.unpackb(came.payload)["problem"]["field"] == extra.partition("=")[0]


async def test_token_gets_only_its_streams_until_it_is_revoked(start_node, tmp_path) -> None:
    (path := tmp_path / "root").touch(mode=0o600)
    path.write_text("the-root-token")
    node = await start_node(root_token_file=str(path))
    log = AsyncClient([node.config.http_url], token="the-root-token")
    for name, value in ("orders", "first"), ("secret", "hidden"):
        await log.create_stream(name)
        await log.produce(name, value)
    token = await log.create_token("reader", "read", streams=["orders"], groups=["mine"])
    async with log, door(node.config.http) as end:
        await end.frame()
        end.send(frame(0, frames.TOKEN, token.encode()))
        await end.frame()
        for query in "streams=orders,secret", "streams=orders&group=theirs":
            end.send(follow_log(f"{query}&after=1"))
            assert msgpack.unpackb((await end.frame()).payload)["problem"]["code"] == "forbidden"
        end.send(follow_log("streams=*&after=1"))
        assert values(page_of(await end.frame())) == [b"first"]
        await log.revoke_token("reader")
        while (came := await end.frame()).kind == PAGE:
            assert not page_of(came).records


async def test_pushed_tail_raises_once_its_token_is_revoked(start_node, tmp_path) -> None:
    (path := tmp_path / "root").touch(mode=0o600)
    path.write_text("the-root-token")
    node = await start_node(root_token_file=str(path))
    async with AsyncClient([node.config.http_url], token="the-root-token") as log:
        await log.create_stream("orders", partitions=2)
        await log.produce("orders@0", "first")
        token = await log.create_token("reader", "read", streams=["orders"], groups=[])
        async with AsyncClient([node.config.http_url], token=token) as reader:
            pages = reader.tail_log_pages("orders")
            await anext(pages)
            following = asyncio.ensure_future(anext(pages))
            await until(lambda: subscribers(node), "the subscription")
            await log.revoke_token("reader")
            with pytest.raises(Unauthenticated):
                await following


async def test_stalled_tail_gets_no_more_than_its_credit_and_then_a_gap(node, log, monkeypatch):
    monkeypatch.setattr(framed, "CREDIT_BYTES", 4000)
    async with aclosing(await pushed_tail(log)) as pages:
        [subscriber] = subscribers(node)
        await log.produce("orders@0", b"x" * 5000)
        await until(lambda: not subscriber.has_room, "the end of the credit")
        await log.produce("orders@1", "removed")
        await log.produce("orders@0", "later")
        await log.trim("orders@1", 2)
        assert values(await anext(pages)) == [b"x" * 5000]
        with pytest.raises(Gap, match="orders@1"):
            await anext(pages)


@pytest.mark.quick
async def test_tail_polls_once_and_joins_the_pages_that_wait(node, log, polls) -> None:
    async with aclosing(await pushed_tail(log)) as pages:
        [subscriber] = subscribers(node)
        for number in range(6):
            last = await log.produce(f"orders@{number % 2}", str(number))
        await until(lambda: subscriber._sent_position >= last.index, "the last push")
        await log.produce("orders@0", "6")  # its receipt follows those pages
        assert values(await anext(pages))[:6] == [b"%d" % number for number in range(6)]
        assert len(polls) == 1
    await until(lambda: not subscribers(node), "the end of the subscription")


async def test_tail_polls_a_node_that_pushes_no_pages(node, monkeypatch, polls) -> None:
    hello = frames.Hello
    monkeypatch.setattr(
        responses.frames, "Hello", lambda *args, pushes_log, **rest: hello(*args, **rest)
    )
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders", partitions=2)
        await log.produce("orders@0", "first")
        async with aclosing(await pushed_tail(log)):
            assert (len(polls), subscribers(node)) == (2, [])


async def test_tail_polls_for_an_entry_that_exceeds_a_frame(node, log, monkeypatch, polls) -> None:
    monkeypatch.setattr(log_subscribers, "_BODY_BYTES_MAX", 1000)
    async with aclosing(await pushed_tail(log)) as pages:
        await log.produce("orders@0", b"x" * 2000)
        assert values(await anext(pages)) == [b"x" * 2000]
        assert len(polls) == 2
        following = asyncio.ensure_future(anext(pages))
        await until(lambda: subscribers(node), "a new subscription")
        await log.produce("orders@1", "small")
        assert values(await following) == [b"small"]


async def test_tail_polls_for_the_rest_of_an_entry_that_it_has_split(
    node, log, monkeypatch
) -> None:
    monkeypatch.setattr(log_models, "ENTRY_BYTES_MAX", 0)
    async with aclosing(log.tail_log("orders")) as records:
        await anext(records)
        following = asyncio.ensure_future(anext(records))
        await until(lambda: subscribers(node), "the subscription")
        await log.transact([TxAppend("orders@0", "a"), TxAppend("orders@1", "b")])
        await log.produce("orders@0", "c")
        assert [(await following).value, (await anext(records)).value] == [b"a", b"b"]


async def test_tail_leaves_a_node_whose_heartbeats_show_a_lag(node, log, monkeypatch, polls):
    async with aclosing(await pushed_tail(log)) as pages:
        monkeypatch.setattr(pushed_log, "LAG_MS_MAX", -1)
        following = asyncio.ensure_future(anext(pages))
        await until(lambda: len(polls) == 2, "a poll")
        await log.produce("orders@0", "third")
        assert values(await following) == [b"third"]


async def test_tail_that_falls_behind_polls_for_larger_pages(node, log, monkeypatch, polls) -> None:
    monkeypatch.setattr(log_subscribers, "PAGE_BYTES", 1)
    monkeypatch.setattr(pushed_log, "JOINED_BYTES_MAX", 0)
    async with aclosing(log.tail_log_pages("orders")) as pages:
        await anext(pages)
        sent = [b"%d" % number for number in range(20)]
        for value in sent:
            await log.produce("orders@1", value)
        found = [values(await anext(pages)) for _ in range(pushed_log.BEHIND_PAGES + 1)]
        assert [value for some in found for value in some] == sent
        assert len(polls) == 2


async def test_pushed_records_come_before_the_end_of_their_stream(node, log) -> None:
    await log.create_stream("plain")
    async with aclosing(await pushed_tail(log, "orders,plain")) as pages:
        [subscriber] = subscribers(node)
        last = await log.produce("plain", "last")
        await until(lambda: subscriber._sent_position >= last.index, "the push")
        await log.delete_stream("plain")
        await log.create_stream("plain")
        await log.produce("plain", "successor")
        assert values(await anext(pages)) == [b"last"]
        with pytest.raises((UnknownStream, Gap)):
            await anext(pages)
