"""A result that lacks removed records says so once; a range of time, or `strict`, is an error."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import aclosing
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap
from support.waiting import until

from .conftest import DAY_MS, OLD_MS, Site

pytestmark = pytest.mark.slow

OLD = {"from_time": OLD_MS, "to_time": OLD_MS + 1}
NEW = {"from_time": OLD_MS + DAY_MS + 1}
ITEM = [("key", "k")]


async def first(records: Any) -> Any:
    async with aclosing(records):
        return await anext(records)


async def every(records: Any) -> list:
    return [each async for each in records]


async def consumed(consumer: Any) -> list:
    async with consumer:
        return await every(consumer)


FROM_START = [
    lambda log: log.read("logs"),
    lambda log: log.read("logs", order="desc"),
    lambda log: every(log.read_iter("logs", key="k")),
    lambda log: every(log.read_iter("logs", order="desc")),
    lambda log: first(log.tail("logs")),
    lambda log: log.read_log("lo*"),
    lambda log: log.read_log("lo*", order="desc", page_records=1),
    lambda log: first(log.tail_log("lo*")),
    lambda log: log.count("lo*"),
    lambda log: log.query("logs", ITEM),
    lambda log: every(log.search("logs", "key", eq="k")),
    lambda log: consumed(log.consume("logs", group="one", until_empty=True)),
    lambda log: consumed(log.consume_log("lo*", group="all", until_empty=True)),
]
COMPLETE = [
    lambda log: log.read("logs", 1),
    lambda log: log.read("logs", -1),
    lambda log: log.read("logs", order="desc", limit=1),
    lambda log: log.read_log("lo*", order="desc", limit=1),
    lambda log: log.query("logs", ITEM, after=0),
    lambda log: log.query("logs", ITEM, order="desc", limit=1),
    lambda log: log.offset_at("logs", OLD_MS),
]


def timed(times: dict[str, int]) -> list[Callable]:
    return [
        lambda log: log.read("logs", **times),
        lambda log: every(log.read_iter("logs", order="desc", timestamp=times["from_time"])),
        lambda log: log.read_log("lo*", **times),
        lambda log: log.read_log("lo*", order="desc", **times),
        lambda log: log.count("logs", **times),
        lambda log: log.query("logs", ITEM, **times),
        lambda log: first(log.tail_log("lo*", timestamp=times["from_time"])),
    ]


@pytest.fixture
async def trimmed(site: Site) -> Site:
    for day in range(3):
        await site.append(day, at=OLD_MS + day * DAY_MS)
    await site.log.create_index("logs", "key", "key")
    await site.log.trim("logs", 1)
    return site


async def warnings_of(site: Site, reads: list[Callable], caplog: Any) -> list[int]:
    """Make each read twice with a client of its own, and count its warnings."""
    counts = []
    for read in reads:
        caplog.clear()
        async with AsyncClient(site.server) as log:
            await read(log)
            await read(log)
        counts.append(caplog.text.count("removed"))
    return counts


async def test_partial_result_warns_once_or_fails_if_strict(trimmed: Site, caplog: Any) -> None:
    partial, complete = FROM_START, COMPLETE + timed(NEW)
    async with AsyncClient(trimmed.server, strict=True) as log:
        for read in partial:
            with pytest.raises(Gap, match="logs before offset 1"):
                await read(log)
        for read in timed(OLD):
            with pytest.raises(Gap, match="removed by a trim"):
                await read(log)
        for read in complete:
            await read(log)
    assert await warnings_of(trimmed, partial, caplog) == [1] * len(partial)
    assert not any(await warnings_of(trimmed, complete, caplog))


async def test_retention_warns_only_of_conditions(site: Site, caplog: Any) -> None:
    async def decide(log: AsyncClient) -> None:
        await log.produce("logs", "x", only_if=(await log.query("logs", ITEM)).condition)

    async def has_expired() -> bool:
        return (await site.log.stream("logs")).log_start_offset == 1

    await site.append(0, at=OLD_MS)
    await site.log.create_index("logs", "key", "key")
    await site.log.alter_stream("logs", {"retention.ms": 1})
    await until(has_expired)
    await site.log.alter_stream("logs", {"retention.ms": "365d"})
    await site.append(2, at=OLD_MS + 2 * DAY_MS)
    assert not any(await warnings_of(site, FROM_START + timed(OLD) + timed(NEW), caplog))
    assert await warnings_of(site, [decide], caplog) == [1]
    await site.log.trim("logs", 2)
    assert await warnings_of(site, FROM_START[:1], caplog) == [1]


async def test_range_after_the_trimmed_records_of_a_sparse_log_is_quiet(
    site: Site, caplog: Any
) -> None:
    now_ms = int(time.time() * 1000)
    for days in (8, 0):
        await site.append(days, at=now_ms - days * DAY_MS)
    await site.log.create_index("logs", "key", "key")
    await site.copy()
    await site.log.trim("logs", 1)
    assert not any(await warnings_of(site, timed({"from_time": now_ms - 7 * DAY_MS}), caplog))


async def test_no_hint_about_spelling_follows_the_warning(trimmed: Site) -> None:
    for command in ("count", "read"):
        for start in [], [f"--from={NEW['from_time']}"]:
            done = await trimmed.cute(command, "logs", "level=ERROR", *start)
            assert ("spelling" in done.stderr) == bool(start)


async def test_commands_fail_only_if_strict(trimmed: Site) -> None:
    for words in ("read logs", "read lo*", "export logs", "count logs", "search logs key=k"):
        assert (await trimmed.cute(*words.split())).stdout.endswith(b"\n")
        done = await trimmed.cute(*words.split(), "--strict", code=1)
        assert (done.stdout, "were removed" in done.stderr) == (b"", True)
    await trimmed.cute("read", "logs", "--strict", "--skip-gaps", code=2)
