"""The client's iterators after a timeout, an interrupt or an outage: none ends as if complete."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, suppress
from itertools import count
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    BeyondHighWatermark,
    Client,
    Gap,
    Unavailable,
    UnknownStream,
)
from cute_logger.client.global_order import calls
from cute_logger.client.tail import tail
from cute_logger.client.transport.links import framed

pytestmark = pytest.mark.slow

VALUES = [b"%d" % number for number in range(6)]
FINITE: dict[str, Callable[[Any], Any]] = {
    "read_iter": lambda log: log.read_iter("s", page_records=2),
    "by_time": lambda log: log.read_iter("s", None, "end", timestamp="-1h", page_records=2),
    "desc": lambda log: log.read_iter("s", timestamp="-1h", page_records=2, order="desc"),
    "search": lambda log: log.search("s", "keys", eq="k", limit=2),
    "query": lambda log: log.query_pages("s", {"keys": "k"}, limit=2),
    "log": lambda log: log.read_log_pages("s", page_records=2),
    "log_limit": lambda log: log.read_log_pages("s", limit=5, page_records=2),
}
ENDLESS: dict[str, Callable[[Any], Any]] = {
    "tail": lambda log: log.tail("s"),
    "tail_key": lambda log: log.tail("s", key="k"),
    "tail_time": lambda log: log.tail("s", "-1h"),
    "tail_log": lambda log: log.tail_log("s"),
}


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with asyncio.timeout(60), AsyncClient([node.config.http_url]) as log:
        await log.create_stream("s")
        await log.create_index("s", "keys", "key")
        for value in VALUES:
            await log.produce("s", value, key="k")
        yield log


def values_of(items: list[Any]) -> list[bytes]:
    return [record.value for item in items for record in getattr(item, "records", [item])]


def fail_requests(log: AsyncClient) -> None:
    """Make every third request fail, as in an outage that outlasts the timeout."""
    call, numbers = log._caller.call, count()

    async def failing(*args: Any) -> Any:
        if next(numbers) % 3 == 0:
            raise Unavailable("timed out")
        return await call(*args)

    log._caller.call = failing


@pytest.mark.quick
async def test_async_iterators_resume_after_errors_and_cancellation(log: AsyncClient) -> None:
    expected = {name: values_of([each async for each in it(log)]) for name, it in FINITE.items()}
    assert [len(each) for each in expected.values()] == [6, 6, 6, 6, 6, 6, 5]
    fail_requests(log)
    for name, iterate in FINITE.items():
        items, found = iterate(log), []
        with suppress(StopAsyncIteration):
            while True:
                with suppress(Unavailable, TimeoutError):
                    async with asyncio.timeout(0):
                        found.append(await anext(items))
                with suppress(Unavailable):
                    found.append(await anext(items))
        assert values_of(found) == expected[name], name


@pytest.mark.quick
async def test_sync_iterators_resume_after_errors_and_interrupts(node, log: AsyncClient) -> None:
    def read() -> None:
        with Client(node.config.http_url) as client:
            expected = {name: values_of([*each(client)]) for name, each in FINITE.items()}
            fail_requests(client._client)
            run, numbers = client._thread.run, count()

            def interrupted(work: Any) -> Any:
                result = run(work)
                if next(numbers) % 2:
                    raise KeyboardInterrupt  # the worst moment: the page has just arrived
                return result

            client._thread.run = interrupted
            for name, iterate in FINITE.items():
                items, found = iterate(client), []
                while True:
                    with suppress(Unavailable, KeyboardInterrupt):
                        for item in items:
                            found.append(item)  # noqa: PERF402
                        break
                assert values_of(found) == expected[name], name

    await asyncio.to_thread(read)


@pytest.mark.quick
async def test_tails_resume_after_a_timeout(log: AsyncClient) -> None:
    tails = [follow(log) for follow in ENDLESS.values()]
    for records in tails:
        assert [(await anext(records)).value for _ in VALUES] == VALUES
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(records), 0.01)
    await log.produce("s", "later", key="k")
    for records in tails:
        async with aclosing(records):
            assert (await anext(records)).value == b"later"
        assert await anext(records, None) is None


async def test_tail_that_is_behind_joins_waiting_pages(node, log: AsyncClient, monkeypatch) -> None:
    monkeypatch.setattr(framed, "JOINED_BYTES_MAX", 2500)
    subscriptions, follow = [], framed.FramedConnection.follow

    def noted_follow(*arguments) -> framed.Subscription:
        subscriptions.append(follow(*arguments))
        return subscriptions[-1]

    monkeypatch.setattr(framed.FramedConnection, "follow", noted_follow)
    values = [b"%d" % number * 1000 for number in range(5)]
    async with aclosing(log.tail_pages("s")) as pages:
        assert values_of([await anext(pages)]) == VALUES
        waiting = subscriptions[-1]._pages
        for number, value in enumerate(values, 1):
            await log.produce("s", value)
            await node.until(lambda: sum(len(each) > 1000 for each in waiting) == number)  # noqa: B023
        found = [await anext(pages)]
        while found[-1].next_offset < 11:
            found.append(await anext(pages))
    assert values_of(found) == values
    assert max(len(page.records) for page in found) == 2


async def test_dropped_tail_ends_its_pending_request(log: AsyncClient) -> None:
    pages = log.tail_pages("s", 6)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await anext(pages)
    fetch = pages._fetch
    del pages
    await asyncio.wait([fetch])
    assert fetch.cancelled()


async def test_final_error_is_raised_again(log: AsyncClient) -> None:
    await log.trim("s", 3)
    for records, error in ((log.tail("s", 0), Gap), (log.read_iter("none"), UnknownStream)):
        for _ in range(2):
            with pytest.raises(error):
                await anext(records)


@pytest.mark.parametrize("key", [None, "k"])
async def test_tail_beyond_the_end_is_refused_at_once(log: AsyncClient, key: str | None) -> None:
    records = log.tail("s", 7, key=key)
    async with asyncio.timeout(20):
        for _ in range(2):
            with pytest.raises(BeyondHighWatermark):
                await anext(records)
            await log.produce("s", VALUES[:2])


async def test_filtered_tails_report_their_position(log: AsyncClient, monkeypatch) -> None:
    monkeypatch.setattr(calls, "PROGRESS_S", 0)
    monkeypatch.setattr(tail, "PROGRESS_S", 0)
    monkeypatch.setattr("cute_logger.client.global_order.tails.POLL_MS", 10)
    async with aclosing(log.tail_log_pages("s", key="rare")) as pages:
        cursor = (await anext(pages)).cursor
    async with aclosing(log.tail_pages("s", 0, key="rare", progress=True)) as pages:
        offset = (await anext(pages)).next_offset
    await log.trim("s", 6)
    await log.produce("s", "found", key="rare")
    for records in (log.tail_log("s", cursor, key="rare"), log.tail("s", offset, key="rare")):
        async with aclosing(records):
            assert (await anext(records)).value == b"found"


@pytest.mark.parametrize("key", [None, "k"])
async def test_log_tail_that_skips_nothing_yields_no_empty_page(
    log: AsyncClient, monkeypatch, key: str | None
) -> None:
    """Programs written for 0.3.0 may use `page.records[-1]`, which fails on an empty page."""
    monkeypatch.setattr(calls, "PROGRESS_S", 0)
    monkeypatch.setattr(calls, "POLL_MS", 1)
    async with aclosing(log.tail_log_pages("s", key=key)) as pages:
        assert values_of([await anext(pages)]) == VALUES
        waiting = asyncio.ensure_future(anext(pages))
        for _ in range(10):
            await log.produce("other", "x", create=True)
        await log.produce("s", "later", key="k")
        assert values_of([await waiting]) == [b"later"]


async def test_quiet_log_tail_advances_past_forgotten_deletions(
    log: AsyncClient, monkeypatch
) -> None:
    monkeypatch.setattr(calls, "PROGRESS_S", 0)
    monkeypatch.setattr(calls, "POLL_MS", 1)
    monkeypatch.setattr("cute_logger.replication.state.global_order.removals.DELETIONS_MAX", 1)
    async with aclosing(log.tail_log_pages("s")) as pages:
        await anext(pages)
        waiting = asyncio.ensure_future(anext(pages))
        for name in ("s1", "s2", "s3"):  # only their common prefix is remembered
            await log.produce(name, "x", create=True)
            await log.delete_stream(name)
            await asyncio.wait([waiting], timeout=0.1)
        cursor = (await asyncio.wait_for(waiting, 30)).cursor
    await log.produce("s", "later")
    assert values_of(await log.read_log("s", after=cursor)) == [b"later"]


async def test_searches_raise_for_bad_arguments_when_iterated(log: AsyncClient) -> None:
    for pages in (
        log.search_pages("s", "keys", eq="k", order="up"),
        log.query_pages("s", {"keys": "k"}, from_time="teatime"),
    ):
        for _ in range(2):
            with pytest.raises(ValueError, match=r"order|from_time"):
                await anext(pages)


async def test_finished_sync_iterator_outlives_its_client(node, log: AsyncClient) -> None:
    def read() -> None:
        with Client(node.config.http_url) as client:
            records = client.read_iter("s")
            assert values_of([*records]) == VALUES
        assert next(records, None) is None

    await asyncio.to_thread(read)
