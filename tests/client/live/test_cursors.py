"""A topic's ranges are those of a plain stream, and a page's cursor continues either exactly."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import UTC, datetime
from random import Random
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Gap,
    OffsetTrimmed,
    PartitionRequired,
    Record,
    SessionLost,
    TxAppend,
    UnknownStream,
)
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.node.requests.reads import log_pages
from support.seeds import seeds
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

T0 = 1_700_000_000_000
COMPACTED = {"cleanup.policy": "compact", "delete.retention.ms": 0, "segment.ms": 0}
both_kinds = pytest.mark.parametrize("partitions", [1, 3])


@pytest.fixture
async def urls(start_node: Any) -> list[str]:
    return [(await start_node(compaction_period=100)).config.http_url]


@pytest.fixture
async def log(urls: list[str]) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(urls) as log:
        yield log


def at(ms: int) -> datetime:
    return datetime.fromtimestamp(ms / 1000, UTC)


def values(records: list[Record]) -> list[Any]:
    return [record.value for record in records]


async def read_all(log: AsyncClient, *arguments: Any, **options: Any) -> tuple[list[Any], str]:
    """Return the values of a range, and its last cursor."""
    pages = [page async for page in log.read_pages(*arguments, **options)]
    return [value for page in pages for value in values(page.records)], pages[-1].cursor


async def take(items: Any, count: int) -> list[Any]:
    async with asyncio.timeout(DEADLINE_S):
        return [await anext(items) for _ in range(count)]


class Twins:
    """The streams `plain` and `topic`, which get the same records in the same entries."""

    def __init__(self, log: AsyncClient, random: Random) -> None:
        self.log, self.random = log, random
        self.partitions = 1
        self.written: list[Record] = []

    async def create(self, partitions: int) -> None:
        await self.log.create_stream("plain")
        await self.log.create_stream("topic", partitions=partitions)
        self.partitions = partitions

    async def grow(self) -> None:
        self.partitions += 2
        await self.log.alter_stream("topic", partitions=self.partitions)

    async def write(self, entries: int) -> None:
        for _ in range(entries):
            count = self.random.randint(1, self.partitions)
            parts, first = [], len(self.written)
            for number in self.random.sample(range(self.partitions), count):
                batch = [self._record() for _ in range(self.random.randint(1, 4))]
                parts.append(TxAppend(f"topic@{number}", batch))
            await self.log.transact([*parts, TxAppend("plain", self.written[first:])])

    def _record(self) -> Record:
        number = len(self.written)
        time = T0 + number + self.random.choice([0, 0, -6, 4])
        self.written.append(
            Record(b"%d" % number, self.random.choice([b"a", b"b"]), timestamp=time)
        )
        return self.written[-1]

    def some_filter(self) -> dict[str, Any]:
        time = T0 + self.random.randrange(len(self.written))
        return self.random.choice([{}, {}, {"key": "a"}, {"from_time": time}, {"to_time": time}])


@pytest.mark.parametrize("seed", seeds(1))
async def test_range_of_a_topic_is_that_of_a_plain_stream(log: AsyncClient, seed: int) -> None:
    twins = Twins(log, random := Random(seed))
    await twins.create(3)
    await twins.write(10)
    count = len(twins.written)
    for _ in range(40):
        start = random.choice([None, 0, -random.randint(1, count + 3), -random.randint(1, 6)])
        options = twins.some_filter() | {"order": random.choice(["asc", "desc"])}
        if start is None:
            options["timestamp"] = T0 + random.randrange(count)
        stop = random.choice([None, None, at(T0 + random.randrange(count))])
        size, limit = random.choice([2, 1000]), random.choice([None, 3])
        found = []
        for name in "plain", "topic":
            records = log.read_iter(name, start, stop, page_records=size, **options)
            found.append(values([record async for record in records]))
            found[-1] += values(await log.read(name, start, limit=limit, **options))
        assert found[1] == found[0], (start, stop, size, limit, options)
    assert await log.read("topic", until=0) == []


@pytest.mark.parametrize("is_split", [False, True], ids=["whole entries", "split entries"])
@pytest.mark.parametrize("seed", seeds(1))
async def test_every_cursor_continues_exactly(log, urls, seed, is_split, monkeypatch) -> None:
    if is_split:
        monkeypatch.setattr(log_pages, "ENTRY_BYTES_MAX", 1)
    twins = Twins(log, random := Random(seed))
    await twins.create(1)
    cursors = [(0, (await read_all(log, "topic"))[1])]
    for _ in range(2):
        await twins.write(6)
        last = random.randint(1, len(twins.written))
        for start in None, -last:
            count = 0 if start is None else len(twins.written) - last
            async for page in log.read_pages("topic", start, page_records=3):
                count += len(page.records)
                cursors.append((count, page.cursor))
        if twins.partitions == 1:
            for offset in range(len(twins.written)):  # also in the middle of batches
                page = await log.read_page("topic", offset, limit=1)
                cursors.append((offset + 1, page.cursor))
        await twins.grow()
    await twins.write(2)
    async with AsyncClient(urls) as other:
        for seen, cursor in cursors:
            rest = values(twins.written[seen:])
            assert (await read_all(other, "topic", cursor))[0] == rest, cursor
        for seen, cursor in random.sample(cursors, 5):
            rest = [each.value for each in twins.written[seen:] if each.key == b"a"]
            async with aclosing(other.tail("topic", cursor, key="a")) as tail:
                assert values(await take(tail, len(rest))) == rest


@both_kinds
async def test_cursor_stays_at_an_end_in_time_within_a_batch(log, partitions) -> None:
    await log.create_stream("s", partitions=partitions)
    await log.produce("s", [Record(b"%d" % n, timestamp=T0 + n) for n in range(4)])
    cursor: Any = 0
    for end, expected in (0, []), (2, [b"0", b"1"]), (2, []), (1, []), (3, [b"2"]), (9, [b"3"]):
        found, cursor = await read_all(log, "s", cursor, at(T0 + end))
        assert found == expected
    assert (await read_all(log, "s", cursor))[0] == []


@pytest.mark.parametrize("options", [{}, {"key": "k"}], ids=["pushed", "polled"])
@pytest.mark.parametrize("start", [None, 0, -1, "-1h"])
async def test_tail_continues_when_its_stream_gets_partitions(log, start, options) -> None:
    await log.produce("p", b"x", key="k", create=True)
    async with aclosing(log.tail("p", start, **options)) as tail:
        await take(tail, 1)
        await log.produce("p", b"before", key="k")
        await log.alter_stream("p", partitions=2)
        await log.produce("p@1", b"y", key="k")
        await log.produce("p@0", b"z", key="k")
        assert values(await take(tail, 3)) == [b"before", b"y", b"z"]


async def test_tail_from_an_offset_is_refused_when_its_stream_gets_partitions(log) -> None:
    await log.produce("p", [b"x", b"y"], create=True)
    async with aclosing(log.tail("p", 1)) as tail:
        await take(tail, 1)
        await log.alter_stream("p", partitions=2)
        with pytest.raises(PartitionRequired, match="began at an offset"):
            await take(tail, 1)


async def test_cursor_of_a_range_that_outlasts_growth_covers_the_topic(log) -> None:
    for value in b"a", b"b":
        await log.produce("p", value, create=True)
    async with aclosing(log.read_pages("p", page_records=1)) as pages:
        await anext(pages)
        await log.alter_stream("p", partitions=2)
        await log.produce("p@1", b"c")
        await log.produce("p@0", b"d")
        (last,) = [page async for page in pages]
    assert (await read_all(log, "p", last.cursor))[0] == [b"c", b"d"]


@pytest.mark.parametrize(("before", "after"), [(1, 1), (1, 3), (3, 3)])
async def test_only_a_trim_beyond_the_cursor_is_a_gap(log, before, after) -> None:
    await log.create_stream("s", partitions=before)
    await log.produce("s", [b"a", b"b"])
    _, cursor = await read_all(log, "s")
    await log.produce("s", [b"c", b"d"])
    await log.alter_stream("s", partitions=after)
    await log.trim("s@0", 2)
    assert (await read_all(log, "s", cursor))[0] == [b"c", b"d"]
    await log.trim("s@0", 3)
    for reader in log.read_pages, log.tail_pages:
        with pytest.raises(Gap):
            await anext(reader("s", cursor))
    async with aclosing(log.tail("s", cursor, on_gap="skip")) as tail:
        assert values(await take(tail, 1)) == [b"d"]
    with pytest.raises(OffsetTrimmed):
        await log.read("s", 0)
    assert (
        values(await log.read("s", -5)) == values(await log.read("s", -5, contains="d")) == [b"d"]
    )


async def test_trim_of_an_added_partition_is_a_gap(log) -> None:
    await log.produce("s", b"a", create=True)
    _, cursor = await read_all(log, "s")
    await log.alter_stream("s", partitions=2)
    await log.produce("s@1", b"lost")
    await log.trim("s@1", 1)
    with pytest.raises(Gap, match="s@1"):
        await read_all(log, "s", cursor)


async def remove_tombstone(log: AsyncClient, key: bytes) -> None:
    await log.produce("s@0", Record(None, key))
    await wait_until_gone(log, key)


async def wait_until_gone(log: AsyncClient, key: bytes) -> None:
    async def is_gone() -> bool:
        await log.produce("s@0", b"x", key="other")
        return all(record.key != key for record in await log.read("s@0"))

    await until(is_gone)


@both_kinds
async def test_cursor_before_a_removed_tombstone_is_a_gap(log, partitions, caplog) -> None:
    await fill_compacted(log, partitions)
    _, cursor = await read_all(log, "s")
    await remove_tombstone(log, b"cy")
    for reader in log.read_pages, log.tail_pages:
        with pytest.raises(Gap) as raised:
            await anext(reader("s", cursor))
        assert raised.value.facts["why"] == "compacted"
    async with aclosing(log.tail("s", cursor, on_gap="skip")) as tail:
        assert (await anext(tail)).key == b"other"
    assert "skipping removed" in caplog.text
    for start in None, 0:  # such a reader has never seen the deleted value
        async with aclosing(log.read_pages("s", start, page_records=1)) as pages:
            cursor = (await anext(pages)).cursor
        assert (await read_all(log, "s", cursor))[0]


@both_kinds
async def test_running_tail_from_a_cursor_learns_of_a_removed_tombstone(log, partitions) -> None:
    await log.create_stream("s", COMPACTED, partitions=partitions)
    _, cursor = await read_all(log, "s")
    await log.produce("s@0", b"x", key="ann")
    async with aclosing(log.tail("s", cursor, contains="x")) as tail:  # polled: nothing is queued
        await take(tail, 1)
        await remove_tombstone(log, b"ann")
        with pytest.raises(Gap):
            await take(tail, 1)


async def fill_compacted(log: AsyncClient, partitions: int) -> None:
    await log.create_stream("s", COMPACTED, partitions=partitions)
    for key in "ann", "bob", "cy":
        await log.produce("s@0", b"x", key=key)


@both_kinds
@pytest.mark.parametrize("start", [None, 0, -5])
async def test_cursors_of_an_overtaken_read_are_gaps(log, partitions, start) -> None:
    await fill_compacted(log, partitions)
    await log.alter_stream("s", {"min.compaction.lag.ms": "1d"})
    await log.produce("s@0", Record(None, b"ann"))
    await log.produce("s@0", b"x", key="dan")
    async with aclosing(log.read_pages("s", start, page_records=1)) as pages:
        assert (await anext(pages)).records[0].key == b"ann"
        await log.alter_stream("s", {"min.compaction.lag.ms": 0})
        await wait_until_gone(log, b"ann")
        last = [page async for page in pages][-1]
    for reader in log.read_pages, log.tail_pages:
        with pytest.raises(Gap) as raised:
            await anext(reader("s", last.cursor))
        assert raised.value.facts["why"] == "compacted"


@both_kinds
async def test_cursors_of_an_overtaken_tail_are_gaps(log, partitions, caplog) -> None:
    await fill_compacted(log, partitions)
    async with aclosing(log.tail_pages("s", contains="x")) as pages:  # polled: nothing is queued
        await take(pages, 1)
        await remove_tombstone(log, b"ann")
        (page,) = await take(pages, 1)
    assert "skipping" not in caplog.text
    with pytest.raises(Gap, match="tombstones"):
        await read_all(log, "s", page.cursor)
    await log.produce("s@0", b"x", key="eve")
    async with aclosing(log.tail_pages("s", page.cursor, on_gap="skip")) as pages:
        (page,) = await take(pages, 1)
    await read_all(log, "s", page.cursor)


@both_kinds
@pytest.mark.parametrize("start", [None, 0])
async def test_tombstones_lost_before_a_read_or_after_it_are_no_gaps(
    log, partitions, start
) -> None:
    await fill_compacted(log, partitions)
    await remove_tombstone(log, b"bob")
    await log.alter_stream("s", {"min.compaction.lag.ms": "1d"})
    await log.produce("s@0", Record(None, b"ann"))
    async for page in log.read_pages("s", start, page_records=1):
        cursor = page.cursor
        await log.produce("elsewhere", b"x", create=True)
    await log.alter_stream("s", {"min.compaction.lag.ms": 0})
    await wait_until_gone(log, b"ann")
    await read_all(log, "s", cursor)


@both_kinds
async def test_readers_of_records_do_not_ask_for_tombstones(log, partitions, monkeypatch) -> None:
    await fill_compacted(log, partitions)
    asked, call = [], ClusterCaller.call

    async def noted(caller: ClusterCaller, request: Any, *arguments: Any) -> Any:
        asked.append(request.path.endswith("s%400") or request.query.get("tombstones"))
        return await call(caller, request, *arguments)

    await remove_tombstone(log, b"bob")
    monkeypatch.setattr(ClusterCaller, "call", noted)
    async for _ in log.read_iter("s", page_records=1):
        await log.produce("elsewhere", b"x", create=True)
    assert not any(asked)


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("filters", [{}, {"contains": "x"}])
async def test_pages_of_a_plain_stream_need_no_further_requests(
    log, monkeypatch, is_compacted, filters
) -> None:
    await log.create_stream("s", COMPACTED if is_compacted else {})
    for number in range(5):
        await log.produce("s", [Record(b"x", b"k%d" % number), Record(b"y", b"same")])
    if is_compacted:
        await remove_tombstone(log, b"same")
    further, call = [], ClusterCaller.call

    async def noted(caller: ClusterCaller, request: Any, *arguments: Any) -> Any:
        if request.method == "GET" and not request.path.endswith("/records"):
            further.append(request.path)
        return await call(caller, request, *arguments)

    monkeypatch.setattr(ClusterCaller, "call", noted)
    async for _ in log.read_pages("s", page_records=1, **filters):
        await log.produce("elsewhere", b"x", create=True)
    assert further == (["/v1/log"] if is_compacted else [])  # one for the removed tombstone


async def test_pages_of_one_raft_index_share_a_description(log, monkeypatch) -> None:
    await log.create_stream("s", {"cleanup.policy": "compact"})
    await log.produce("s", b"x", key="first")
    _, cursor = await read_all(log, "s")
    for _ in range(5):
        await log.produce("s", [Record(b"y", b"a"), Record(b"x", b"b")])
    paths, call = [], ClusterCaller.call

    async def noted(caller: ClusterCaller, request: Any, *arguments: Any) -> Any:
        paths.append(request.path)
        return await call(caller, request, *arguments)

    monkeypatch.setattr(ClusterCaller, "call", noted)
    pages = [page async for page in log.read_pages("s", cursor, page_records=1, contains="x")]
    assert paths.count("/v1/streams/s%400") == len({page.index for page in pages}) < len(pages)


@both_kinds
async def test_descending_read_from_a_removed_beginning_is_refused(log, partitions) -> None:
    await log.create_stream("s", partitions=partitions)
    await log.produce("s@0", [b"a", b"b"])
    assert await log.read("s", 0, order="desc") == []
    await log.trim("s@0", 1)
    with pytest.raises(OffsetTrimmed):
        await log.read("s", 0, order="desc")


@both_kinds
async def test_cursor_belongs_to_its_stream(log, partitions) -> None:
    for name in "s", "other":
        await log.create_stream(name, partitions=partitions)
        await log.produce(name, b"x")
    _, cursor = await read_all(log, "s")
    await log.delete_stream("s")
    for name, is_replaced in ("s", False), ("other", True):
        for reader in log.read_pages, log.tail_pages:
            with pytest.raises(UnknownStream) as raised:
                await anext(reader(name, cursor))
            assert (raised.value.replaced_by is not None) == is_replaced
    for count in 1, 2:
        await log.create_stream("s", partitions=count)
        with pytest.raises(UnknownStream):
            await read_all(log, "s", cursor)
        assert await log.read("s", 0) == []
        await log.delete_stream("s")
    with pytest.raises(SessionLost):
        await read_all(log, "other", f"{cursor.rpartition(':')[0]}:another-1")


async def test_unusable_cursors_are_refused(log) -> None:
    await log.create_stream("p")
    await log.create_stream("t", partitions=2)
    await log.produce("t@0", [b"a", b"b"])
    whole, part = (await read_all(log, "t"))[1], (await log.read_page("t@0", limit=1)).cursor
    assert (await read_all(log, "t@0", part))[0] == [b"b"]
    for name, cursor, message in (
        ("t", part, "single partition"),
        ("t@0", whole, "whole topic"),
        ("t", (await read_all(log, "t", order="desc"))[1], "descending"),
        ("p", (await read_all(log, "p", order="desc"))[1], "descending"),
        ("p", (await log.read_page("p", order="desc")).cursor, "descending"),
        ("t", whole[:12], "page's cursor"),
        ("t", "nonsense", "page's cursor"),
        ("t", (await log.read_log_page("t")).cursor, "page's cursor"),
    ):
        for reader in log.read_pages, log.tail_pages:
            with pytest.raises(ValueError, match=message):
                reader(name, cursor)
    with pytest.raises(ValueError, match="desc"):
        log.read_pages("t", whole, order="desc")


async def test_idle_topic_reports_progress(log) -> None:
    await log.create_stream("t", partitions=2)
    await log.produce("t@1", b"unwanted")
    async with aclosing(log.tail_pages("t", key="k", progress=True)) as pages:
        (page,) = await take(pages, 1)
    assert (page.records, (await read_all(log, "t", page.cursor))[0]) == ([], [])


async def test_warm_read_takes_one_request_until_the_name_is_plain(log, urls, monkeypatch) -> None:
    await log.create_stream("t", partitions=2)
    await log.produce("t@1", [b"a", b"b"])
    await log.read("t")
    paths, call = [], ClusterCaller.call

    async def counted(caller: ClusterCaller, request: Any, *arguments: Any) -> Any:
        paths.append(request.path)
        return await call(caller, request, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(ClusterCaller, "call", counted)
        assert values(await log.read("t", order="desc", limit=1)) == [b"b"]
        assert values(await log.read("t", -1)) == (await read_all(log, "t", -1))[0] == [b"b"]
    assert paths == ["/v1/log"] * 3
    async with AsyncClient(urls) as other:
        await other.read("t")
        await log.delete_stream("t")
        await log.produce("t", b"plain", create=True)
        assert (await anext(other.read_pages("t"))).next_offset == 1
        await log.alter_stream("t", partitions=2)
        await other.read("t")
        await log.delete_stream("t")
        with pytest.raises(UnknownStream):
            await other.read("t")
        await log.produce("t", b"plain", create=True)
        assert [(each.offset, each.stream) for each in await other.read("t")] == [(0, None)]
