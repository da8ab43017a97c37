"""A range of time, or a query that guards an append, is refused if a trim has cut it."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, OffsetTrimmed, Record
from cute_logger.common.moments import moment_text
from cute_logger.node.requests.writes import trims
from cute_logger.replication.errors import NotReady
from cute_logger.replication.levels import NEWEST_LEVEL
from support.command import cute, cute_here

HOUR = 3_600_000
BASE = int(time.time()) * 1000 - 100 * HOUR
WHOLE_FROM = BASE + 3 * HOUR + 1
"""The first time after the records that `fill` trims."""
STREAM = "/v1/streams/s"


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    await node.until(lambda: node.replica.status.cluster().feature_level == NEWEST_LEVEL)
    async with AsyncClient(node.config.http_url) as client:
        yield client


async def fill(log: AsyncClient, name: str = "s", hours: Any = range(10)) -> None:
    """Append a record for each hour, and trim the first four."""
    await log.produce(name, [Record("x", "k", timestamp=BASE + at * HOUR) for at in hours])
    await log.trim(name, 4)


async def first(records: Any) -> list[Record]:
    async with aclosing(records):
        return [await anext(records)]


async def listed(records: Any) -> list[Record]:
    return [record async for record in records]


@pytest.mark.parametrize("config", [{}, {"retention.ms": "30d"}], ids=["plain", "retention"])
@pytest.mark.parametrize("partitions", [1, 3])
async def test_python_raises_exactly_if_the_range_lacks_records(log, config, partitions) -> None:
    await log.create_stream("s", config, partitions=partitions)
    await fill(log, last := f"s@{partitions - 1}")
    for read in [
        lambda ms: log.read("s", from_time=ms),
        lambda ms: log.read("s", timestamp=ms),
        lambda ms: log.read("s", timestamp=ms, order="desc"),
        lambda ms: log.read_page(last, from_time=ms),
        lambda ms: log.read_page(last, from_time=ms, order="desc"),
        lambda ms: listed(log.read_iter("s", from_time=ms, order="desc")),
        lambda ms: log.read_log("s*", from_time=ms),
        lambda ms: log.read_log("s*", from_time=ms, order="desc"),
        lambda ms: log.count("s", from_time=ms),
        lambda ms: log.query("s", [], from_time=ms),
        lambda ms: first(log.tail("s", moment_text(ms, exact=True))),
        lambda ms: first(log.tail_log("s*", timestamp=ms)),
    ]:
        with pytest.raises(Gap, match="removed by a trim") as caught:
            await read(WHOLE_FROM - 1)
        assert caught.value.facts["trimmed_until"] == WHOLE_FROM
        await read(WHOLE_FROM)
    assert len(await log.read("s")) == (await log.count("s")).total == 6
    assert len(await log.read("s", from_time=BASE, order="desc", limit=2)) == 2
    assert len(await log.read_log("s*", from_time=BASE, on_gap="skip")) == 6
    assert await first(log.tail("s", moment_text(BASE), on_gap="skip"))
    assert await first(log.tail_log("s*", timestamp=BASE, on_gap="skip"))


async def test_http_refuses_the_range_unless_it_may_skip(node, log) -> None:
    await log.create_stream("s")
    await log.create_stream("t", partitions=12)
    await fill(log)
    await fill(log, "t@11")
    for path in [
        f"{STREAM}/records?from_time=",
        f"{STREAM}/records?timestamp=",
        f"{STREAM}/records?order=desc&from_time=",
        f"{STREAM}/records?order=desc&timestamp=",
        f"{STREAM}/counts?from_time=",
        "/v1/streams/t/counts?from_time=",
        "/v1/log?streams=s&from_time=",
        "/v1/log?streams=t&order=desc&timestamp=",
    ]:
        problem = await node.refused("GET", f"{path}{WHOLE_FROM - 1}", "offset_trimmed")
        assert problem["trimmed_until"] == WHOLE_FROM
        await node.call("GET", f"{path}{WHOLE_FROM}", status=200)
        await node.call("GET", f"{path}{BASE}&on_gap=skip", status=200)
    for path in f"{STREAM}/records?", "/v1/log?streams=s&":
        events = {"Accept": "text/event-stream"}
        await node.refused("GET", f"{path}from_time={BASE}", "offset_trimmed", headers=events)
        await node.call("GET", f"{path}from_time={BASE}&order=desc&limit=2", status=200)
    await node.call("GET", f"/v1/streams/t/counts?partition=3&from_time={BASE}", status=200)
    for order in "asc", "desc":
        body = {"any": [[]], "from_time": BASE, "order": order}
        await node.refused("POST", f"{STREAM}/search", "offset_trimmed", json=body)
        await node.call("POST", f"{STREAM}/search", status=200, json=body | {"on_gap": "skip"})


@pytest.mark.real
async def test_commands_fail_unless_they_may_skip(node, log) -> None:
    await log.create_stream("s")
    await fill(log)
    server = "--server", node.config.http_url
    for words in "count s", "read s", "read s --desc", "read s*", "search s --contains x":
        done = await cute_here(*words.split(), "--from", str(BASE), *server)
        assert (done.code, "removed by a trim" in done.stderr) == (1, True), words
        done = await cute_here(*words.split(), "--from", str(WHOLE_FROM), *server)
        assert (done.code, "removed" in done.stderr) == (0, False), words
    for name in "s", "s*":
        done = await cute("tail", name, "--from", str(BASE), *server)
        assert (done.code, "removed by a trim" in done.stderr) == (1, True), name
    for words in "read s", "read s --desc", "read s*":
        done = await cute_here(*words.split(), "--from", str(BASE), "--skip-gaps", *server)
        assert (done.code, len(done.stdout.splitlines())) == (0, 6), words


async def test_bound_is_the_newest_removed_timestamp_up_to_the_present(log) -> None:
    await log.create_stream("s")
    await fill(log, hours=[0, 7, 2, 1, 4, 5, 1000, 8])
    assert (await log.stream("s")).trimmed_until == BASE + 7 * HOUR + 1
    await log.trim("s", 5)
    assert (await log.stream("s")).trimmed_until == BASE + 7 * HOUR + 1
    await log.trim("s", 7)
    assert BASE + 100 * HOUR <= (await log.stream("s")).trimmed_until <= 1000 * time.time() + 1


async def test_retention_alone_refuses_nothing(node, log, caplog) -> None:
    await log.create_stream("s")
    await fill(log)
    await log.alter_stream("s", {"retention.ms": 1})
    await node.until(lambda: node.replica.reads.stream("s").log_start_offset == 10)
    await log.alter_stream("s", {"retention.ms": -1})
    assert (await log.count("s", from_time=BASE)).total == 0
    await node.call("GET", f"{STREAM}/counts?from_time={BASE}", status=200)
    assert not [each for each in caplog.records if each.name.startswith("cute_logger.client")]
    await log.produce("s", "x", only_if=(await log.query("s", [])).condition)


async def test_trim_without_a_time_is_bounded_by_the_oldest_record(node, log, monkeypatch) -> None:
    async def fail(*_: object) -> int:
        raise NotReady("the records cannot be read")

    monkeypatch.setattr(trims, "_time_after", fail)
    await log.create_stream("s")
    await fill(log)
    oldest = BASE + 4 * HOUR
    with pytest.raises(Gap):
        await log.count("s", from_time=oldest)
    await node.refused("GET", f"{STREAM}/counts?from_time={oldest}", "offset_trimmed")
    assert (await log.count("s", from_time=oldest + 1)).total == 5
    await node.call("GET", f"{STREAM}/counts?from_time={oldest + 1}", status=200)


async def test_one_cut_stream_among_many_trimmed_ones_is_found(log) -> None:
    await log.create_stream("s", partitions=20)
    for number in range(20):
        await fill(log, f"s@{number}", range(number == 19, 10))
    with pytest.raises(Gap, match="s@19"):
        await log.read("s", from_time=WHOLE_FROM)


async def test_condition_of_a_query_that_lacked_records_is_refused(log) -> None:
    await log.create_stream("s")
    await log.create_index("s", "key", "key")
    await fill(log)
    for options in {}, {}, {"from_time": 0}:  # the warning comes only once
        seen = await log.query("s", {"key": "k"}, **options)
        with pytest.raises(Gap, match="after=3"):
            await log.produce("s", "x", only_if=seen.condition)
    for options in {"after": 3}, {"from_time": WHOLE_FROM}, {"order": "desc", "limit": 1}:
        seen = await log.query("s", {"key": "k"}, **options)
        await log.produce("s", "x", only_if=seen.condition)


@pytest.mark.parametrize("cause", ["trim", "retention"])
async def test_descending_read_down_to_a_removed_offset_is_refused(node, log, cause) -> None:
    await log.create_stream("s")
    await log.produce("s", ["x"] * 4)
    if cause == "trim":
        await log.trim("s", 4)
    else:
        await log.alter_stream("s", {"retention.ms": 1})
    await node.until(lambda: node.replica.reads.stream("s").log_start_offset == 4)
    await log.alter_stream("s", {"retention.ms": -1})
    await log.produce("s", ["x"] * 6)

    async def page(until: int) -> list[Record]:
        return (await log.read_page("s", until=until, order="desc")).records

    for read in [
        page,
        lambda until: log.read("s", until=until, order="desc"),
        lambda until: listed(log.read_iter("s", until, order="desc", page_records=4)),
    ]:
        with pytest.raises(OffsetTrimmed) as caught:
            await read(3)
        assert caught.value.log_start_offset == 4
        assert len(await read(4)) == len(await read(0)) == 6
    assert len(await log.read("s", until=3, order="desc", limit=6)) == 6

    path = f"{STREAM}/records?order=desc&until="
    await node.refused("GET", f"{path}3", "offset_trimmed")
    for rest in "4", "0", "3&limit=6", "3&on_gap=skip":
        await node.call("GET", f"{path}{rest}", status=200)

    words = "read", "s", "--desc", "--from", "3", "--server", node.config.http_url
    assert (await cute_here(*words)).code == 1
    done = await cute_here(*words, "--skip-gaps")
    assert (done.code, len(done.stdout.splitlines())) == (0, 6)
