"""A new group that starts at a time, or at the end, starts at one place in the order of commits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client, Gap, Record, TxAppend
from cute_logger.client.global_order import cuts

pytestmark = pytest.mark.slow

BASE_MS = 1_700_000_000_000
TIMES = [[1], [2, 0], [3, 6, 1], [2], [8], [0], [4]]
"""The timestamps in each Raft entry, relative to `BASE_MS`."""
FORMS = {
    "plain": ("consume", 1, {}),
    "single": ("consume", 1, {"partition": "all"}),
    "topic": ("consume", 3, {}),
    "log": ("consume_log", 3, {}),
}
each_form = pytest.mark.parametrize("form", FORMS)


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url, timeout=120) as log:
        yield log


async def fill(log: AsyncClient, partitions: int) -> None:
    """Append the numbers from 0 with `TIMES`; the partitions take turns, even within an entry."""
    await log.create_stream("orders", partitions=partitions)
    number = 0
    for times in TIMES:
        appends = [
            TxAppend(f"orders@{n % partitions}", Record(str(n), timestamp=BASE_MS + ms))
            for n, ms in enumerate(times, number)
        ]
        await log.transact(appends)
        number += len(times)


async def drain(log: AsyncClient, form: str, start: Any, **options: Any) -> list[int]:
    method, _, own = FORMS[form]
    options = {"group": f"g-{start}".replace(" ", "")[:15], **own, **options}
    async with getattr(log, method)("orders", start=start, until_empty=True, **options) as records:
        return [int(record.value) async for record in records]


@each_form
async def test_group_gets_all_from_the_first_record_of_the_time(log, form) -> None:
    await fill(log, FORMS[form][1])
    times = [ms for entry in TIMES for ms in entry]
    for since in 0, 2, 3, 5, 7, 9:
        first = next((n for n, ms in enumerate(times) if ms >= since), len(times))
        assert await drain(log, form, BASE_MS + since) == [*range(first, len(times))], since


@each_form
async def test_start_is_committed_on_entering_and_applies_once(log, form) -> None:
    method, partitions, options = FORMS[form]
    await fill(log, partitions)
    async with getattr(log, method)("orders", group="g", start=BASE_MS + 5, **options):
        pass
    assert await drain(log, form, "latest", group="g") == [*range(4, 10)]
    assert await drain(log, form, BASE_MS, group="g") == []


@each_form
async def test_time_that_a_trim_has_cut_is_a_gap(log, form) -> None:
    await fill(log, FORMS[form][1])
    await log.trim("orders@0", 1)
    with pytest.raises(Gap):
        await drain(log, form, BASE_MS + 1)
    assert await log.groups() == []
    assert await drain(log, form, BASE_MS + 1, on_gap="skip") == [*range(1, 10)]
    assert await drain(log, form, BASE_MS + 7) == [7, 8, 9]


async def test_partitions_beyond_the_first_page_are_searched(log) -> None:
    await log.create_stream("orders", partitions=4)
    for partition, count, ms in (1, 2, 0), (3, 1, 0), (0, 600, 5), (2, 1, 0), (1, 1, 0):
        await log.produce(f"orders@{partition}", [Record("0", timestamp=BASE_MS + ms)] * count)
    offsets = await cuts.offsets_at_time(log, "orders", BASE_MS + 1)
    assert offsets == {"orders@0": 0, "orders@1": 2, "orders@2": 0, "orders@3": 1}


async def test_end_is_one_moment_although_writers_continue(log, monkeypatch) -> None:
    await fill(log, 3)
    list_ends = cuts._high_watermarks

    async def list_between_appends(*args: Any) -> dict[str, int]:
        early = await list_ends(*args)
        await log.produce("orders@0", "10")
        await log.produce("orders@1", "11")
        return await list_ends(*args) | {"orders@0": early["orders@0"]}

    monkeypatch.setattr(cuts, "_high_watermarks", list_between_appends)
    assert await drain(log, "topic", "latest") == [10, 11]
    assert await drain(log, "topic", "latest") == []


async def test_blocking_client_takes_each_form_of_time(node, log) -> None:
    await log.create_stream("orders", partitions=2)
    await log.produce("orders@1", [Record("old", timestamp=BASE_MS), Record("new")])

    def values(group: str, start: Any) -> list[bytes]:
        with (
            Client(node.config.http_url) as client,
            client.consume("orders", group=group, start=start, until_empty=True) as records,
        ):
            return [record.value for record in records]

    for number, start in enumerate(["-7d", datetime(2024, 1, 1, tzinfo=UTC), "2024-01-01T00:00Z"]):
        assert await asyncio.to_thread(values, f"g{number}", start) == [b"new"]


@pytest.mark.parametrize("start", [0, 5, -10, "5", 1_700_000_000, "7d", datetime(2024, 1, 1)])
async def test_offsets_and_unclear_times_are_refused(log, start) -> None:
    for method in log.consume, log.consume_log:
        with pytest.raises(ValueError, match="start: expected one of earliest, latest, or a time"):
            method("orders", group="g", start=start)
