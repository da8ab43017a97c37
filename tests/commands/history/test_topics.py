"""History keeps a topic's first partition under the bare name, and replays it as `NAME@0`."""

from __future__ import annotations

import json
from contextlib import aclosing

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, Record
from cute_logger.history import AsyncHistoryClient

from .conftest import OLD_MS, Site

pytestmark = pytest.mark.slow

NAMES = ["logs@0", "logs@1"]


async def fill(site: Site, values: str) -> None:
    for number, value in enumerate(values):
        await site.append(value, stream=NAMES[number % 2])


async def test_trim_keeps_what_a_group_needs_in_the_first_partition(site: Site) -> None:
    await site.log.create_stream("logs", partitions=2)
    await fill(site, "abcdef")
    for name, offset in zip(NAMES, (1, 3), strict=True):
        await site.log.commit_offset("billing", name, offset)
    result = await site.trim()
    assert (result["stream"], result["trimmed"]) == ("logs", 1)
    assert result["kept"] == {"offset": 1, "reason": "group billing has not read them"}
    assert [each.log_start_offset for each in await site.log.streams("logs")] == [1, 3]
    assert [each.name for each in site.path.glob("stream=*")] == ["stream=logs"]


async def test_history_client_has_no_table_without_the_trimmed_keys(site: Site) -> None:
    async with AsyncHistoryClient(site.path, site.server) as replay:
        with pytest.raises(InvalidRequest, match="--current --history"):
            replay.table("logs")


async def test_copy_and_replay_continue_after_partitions_are_added(site: Site) -> None:
    await site.append("a")
    await site.trim()
    await site.log.alter_stream("logs", partitions=2)
    await fill(site, "bc")
    result = await site.copy()
    assert (result["records"], result["generation"]) == (1, 1)
    async with AsyncHistoryClient(site.path, site.server, strict=True) as replay:
        assert [each.value for each in await replay.read("logs@0", 0)] == [b"a", b"b"]


@pytest.mark.parametrize(
    "options", [{}, {"order": "desc"}, {"excludes": "c"}, {"key": "k"}, {"append_time": True}]
)
async def test_replay_covers_the_topic_and_names_its_partitions(site: Site, options: dict) -> None:
    async def read(client: AsyncClient) -> list[tuple[str, int, bytes]]:
        return [(r.stream, r.offset, r.value) for r in await client.read("logs", **options)]

    await site.log.create_stream("logs", partitions=2)
    await fill(site, "abcd")
    await site.copy()
    await fill(site, "ef")
    before = await read(site.log)
    assert {name for name, _, _ in before} == {*NAMES}
    for name in NAMES:
        await site.log.trim(name, 2)
    async with AsyncHistoryClient(site.path, site.server, strict=True) as replay:
        assert await read(replay) == before


async def test_replay_counts_back_and_continues_at_cursors(site: Site) -> None:
    async def values(start: int | str) -> bytes:
        return b"".join([each.value async for each in replay.read_iter("logs", start)])

    await site.log.produce("logs", [Record(b"a"), Record(b"b")], create=True)
    early = (await site.log.read_page("logs", limit=1)).cursor
    await site.log.alter_stream("logs", partitions=2)
    await site.log.produce("logs@1", [Record(b"c"), Record(b"d")])
    await site.log.produce("logs@0", b"e")
    await site.copy()
    await site.log.produce("logs@1", b"f")
    await site.log.trim("logs@0", 3)
    await site.log.trim("logs@1", 2)
    async with AsyncHistoryClient(site.path, site.server, strict=True) as replay:
        assert [await values(start) for start in (0, -3, -9, early)] == [
            b"abcdef",
            b"def",
            b"abcdef",
            b"bcdef",
        ]
        seen = 0
        async for page in replay.read_pages("logs", page_records=1):
            seen += len(page.records)
            assert await values(page.cursor) == b"abcdef"[seen:]
        async with aclosing(replay.tail("logs", -3)) as tail:
            assert (await anext(tail)).value == b"d"


async def test_replay_of_a_compacted_topic_filters_its_first_partition(site: Site) -> None:
    await site.log.create_stream("logs", {"cleanup.policy": "compact"}, partitions=2)
    for value in b"on", None:
        await site.log.produce("logs@0", Record(value, b"k", timestamp=OLD_MS))
    await site.copy()
    await site.log.trim("logs@0", 1)
    async with AsyncHistoryClient(site.path, site.server, strict=True) as replay:
        records = await replay.read("logs", key="k")
    assert [(each.stream, each.value) for each in records] == [("logs@0", b"on"), ("logs@0", None)]


async def test_replay_by_name_omits_an_earlier_topic(site: Site, caplog) -> None:
    await site.log.create_stream("logs", partitions=2)
    await fill(site, "ab")
    await site.trim()
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs", partitions=2)
    await fill(site, "cd")
    async with AsyncHistoryClient(site.path, site.server) as replay:
        assert b"".join(each.value for each in await replay.read("logs")) == b"cd"
        assert "omits the history from before" in caplog.text
        async with aclosing(replay.tail("logs")) as records:
            assert (await anext(records)).value == b"c"
        assert b"".join(each.value for each in await replay.read_log("logs")) == b"abcd"
    caplog.clear()
    done = await site.cute("export", "logs", "--history", site.path)
    assert [json.loads(line)["value"] for line in done.stdout.splitlines()] == ["c", "d"]
    assert "omits the history from before" in done.stderr + caplog.text
