"""Subscribers of the global order: server-sent events, shared feeds, groups and permissions."""

# ruff: noqa: F811  # the fixtures are imported

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    Forbidden,
    Gap,
    LeaseLost,
    TxAppend,
    TxCommit,
)
from cute_logger.node.http.handlers import events as stream_events
from cute_logger.node.http.handlers.global_order import events as log_events

from ...http.test_events import LINES, SSE, Event, Events, follow, idle
from .test_global_order import log, node, values  # noqa: F401


@asynccontextmanager
async def follow_log(
    node: Any, accept: str = SSE, headers: dict[str, str] | None = None, **query: Any
) -> AsyncIterator[Events]:
    headers, query = {"Accept": accept, **(headers or {})}, {"streams": "o-*"} | query
    async with node.http.get(node.url("/v1/log"), params=query, headers=headers) as response:
        assert response.status == 200, await response.text()
        yield Events(response)


async def records(events: Events, count: int) -> list[Event]:
    return [await events.until("record") for _ in range(count)]


def texts(events: list[Event]) -> list[str]:
    return [each.fields["value"] for each in events if each.kind == "record"]


async def test_event_ids_mark_entry_ends_and_resume_there(node, log):
    first = await log.transact([TxAppend("o-b", ["1", "2"]), TxAppend("o-a", "3")])
    async with follow_log(node) as events:
        assert await events.next() == ("heartbeat", {"next": 0}, "0")
        assert [each.id for each in await records(events, 3)] == [None, None, str(first.index)]
        second = await log.produce("o-c", "4")
        (last,) = await records(events, 1)
        assert (last.id, last.fields["stream"]) == (str(second.index), "o-c")
    resumed = {"Last-Event-ID": str(first.index)}
    async with follow_log(node, headers=resumed, until=second.index, timestamp="end") as events:
        assert texts(await events.rest()) == ["4"]
    async with follow_log(node, LINES, limit=2) as events:
        assert texts(await events.rest()) == ["1", "2", "3"]
    await idle(node)


async def test_gap_is_reported_once_and_not_when_reading_retained_records(node, log, monkeypatch):
    monkeypatch.setattr(log_events, "PAGE_RECORDS", 1)
    first, *_ = [await log.produce("o-b", str(number)) for number in range(4)]
    await log.produce("o-a", "lost")
    await log.delete_stream("o-a")
    end = (await log.produce("o-b", "4")).index
    async with follow_log(node, after=first.index, until=end) as events:
        told = await events.rest()
    assert [each.fields["stream"] for each in told if each.kind == "gap"] == ["o-a"]
    assert texts(told) == [*"1234"]
    async with follow_log(node, until=end) as events:
        assert "gap" not in [each.kind for each in await events.rest()]


@pytest.mark.parametrize("of_log", [False, True])
async def test_readers_that_have_caught_up_share_one_encoding(node, log, monkeypatch, of_log):
    module, name = (log_events, "text_records") if of_log else (stream_events, "as_text")
    encoded, encode = [], getattr(module, name)
    monkeypatch.setattr(module, name, lambda what: encoded.append(what) or encode(what))
    await node.create("orders")
    async with AsyncExitStack() as stack:
        readers, sent = [], []
        for number in range(6):  # each joins at another point, while records come
            opened = follow_log(node, streams="ord*") if of_log else follow(node)
            readers.append(await stack.enter_async_context(opened))
            await log.produce("other", "moves the order on")
            sent += [f"{number}a", f"{number}b"]
            await log.produce("orders", sent[-2:])
        for events in readers:
            assert texts(await records(events, len(sent))) == sent

        async def round_cost(value: str) -> int:
            encoded.clear()
            await log.produce("orders", value)
            for events in readers:
                assert texts(await records(events, 1)) == [value]
            return len(encoded)

        async with asyncio.timeout(60):
            while await round_cost("x") > 1:
                pass
        await round_cost("y" * 900_000)  # more than a connection takes at once
        await round_cost("z")
    await idle(node)


async def test_group_resumes_in_the_middle_of_an_entry(node, log):
    await log.produce("o-a", "gone before the group began")
    await log.transact([TxAppend("o-c", ["1", "2"]), TxAppend("o-b", "3"), TxAppend("o-c", "4")])
    await log.produce("o-a", "gone too")
    await log.delete_stream("o-a")
    await log.produce("o-b", "5")
    for step in range(5):
        async with log.consume_log("o-*", group="copies") as taken:
            record = await anext(taken)
            await taken.transact([TxAppend("other", record.value)])
        if step == 1:
            await node.restart()
    assert values(await log.read("other")) == [*"12345"]
    (position,) = (await log.group("copies")).streams
    assert (position.stream, position.lag) == ("@o-*", 0)
    await log.produce("o-b", "6")
    assert (await log.group("copies")).streams[0].lag > 0
    assert node.context.vitals()
    await log.commit_offset("copies", "@o-*", 0)
    async with log.consume_log(["o-*"], group="copies") as taken:
        assert values([await anext(taken) for _ in range(6)]) == [*"123456"]
    await log.delete_group("copies")


async def test_a_lease_fences_and_a_late_commit_does_not_go_back(node, log):
    index = (await log.produce("o-a", "1")).index
    lease = await log.lease("g", "@o-*", member="first")
    with pytest.raises(LeaseLost):
        await log.lease("g", "@o-*", member="second")
    await log.transact([], [TxCommit("g", "@o-*", index, lease, lease.stream_id, "b")])
    with pytest.raises(ConditionFailed):
        await log.commit_offset("g", "@o-*", index, lease=lease, metadata="a")
    assert (await log.lease("g", "@o-*", member="first")).metadata == "b"
    assert await log.committed_offset("g", "@o-*") == index
    path = "/v1/groups/g/streams/@o-*"
    beyond = {"offset": 10**9, "lease": lease.number}
    await node.refused("PUT", f"{path}/offset", "beyond_high_watermark", json=beyond)
    await node.refused("POST", f"{path}/jobs", "unknown_stream", json={"member": "w", "take": 1})


async def test_consumer_sees_a_gap_and_advances_while_nothing_matches(node, log):
    index = (await log.produce("o-a", "filtered out")).index
    async with log.consume_log("o-*", group="g", key="none") as taken:
        assert await taken.fetch()
    assert await log.committed_offset("g", "@o-*") >= index
    await log.produce("o-a", "lost")
    await log.trim("o-a", 2)
    with pytest.raises(Gap):
        async with log.consume_log("o-*", group="g") as taken:
            await anext(taken)


async def test_skipped_gap_is_logged(log, caplog):
    first = await log.produce("o-a", "done")
    await log.commit_offset("g", "@o-*", first.index)
    await log.produce("o-a", ["lost", "kept"])
    await log.trim("o-a", 2)
    async with log.consume_log("o-*", group="g", on_gap="skip") as taken:
        assert (await anext(taken)).value == b"kept"
    for tail in (
        log.tail_log("o-*", first.index, on_gap="skip"),
        log.tail("o-a", 1, on_gap="skip"),
    ):
        async with aclosing(tail):
            assert (await anext(tail)).value == b"kept"
    told = [each for each in caplog.records if "skipping" in each.message and "o-a" in each.message]
    assert [each.levelname for each in told] == ["WARNING"] * 3


async def test_a_token_reads_only_its_streams(start_node, tmp_path):
    secret = "a-root-token-of-this-test"
    (path := tmp_path / "root").touch(mode=0o600)
    path.write_text(secret)
    guarded = await start_node(root_token_file=str(path))
    async with AsyncClient([guarded.config.http_url], token=secret) as root:
        token = await root.create_token("some", "write", streams=["o-a*"], groups=["g"])
        for name in ("o-a1", "o-b", "o-gone"):
            await root.create_stream(name)
            await root.produce(name, name)
        await root.delete_stream("o-gone")
        assert values(await root.read_log("*")) == ["o-a1", "o-b"]
        assert {each.stream for each in await root.read_log("_*")} == {"_audit"}
        async with AsyncExitStack() as stack:
            readers = [
                await stack.enter_async_context(
                    follow_log(guarded, headers={"Authorization": f"Bearer {each}"})
                )
                for each in (secret, token)
            ]
            await root.transact([TxAppend("o-b", "secret"), TxAppend("o-a1", "open")])
            assert texts(await records(readers[0], 4))[2:] == ["secret", "open"]
            assert texts(await records(readers[1], 2)) == ["o-a1", "open"]
    async with AsyncClient([guarded.config.http_url], token=token) as some:
        page = await some.read_log_page("*,_*", 1)
        assert (values(page.records), page.gaps, page.streams) == (["o-a1", "open"], [], 1)
        await some.lease("g", "@o-a-*,o-a1")
        for refused in (
            some.read_log("o-a1,o-b"),
            some.lease("g", "@o-*"),
            some.transact([], [TxCommit("g", "@o-a1,o-b", 1)]),
        ):
            with pytest.raises(Forbidden):
                await refused
