"""The read-ahead of `-A`, `-B` and `-C` saves requests, and changes no result."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from random import Random

import pytest

from cute_logger.client import AsyncClient, Page, Record
from cute_logger.client.api.read_options import ReadOptions
from cute_logger.client.errors import Gap
from cute_logger.commands.cli.reading import neighbors
from cute_logger.commands.cli.reading.neighbors import NeighborReader, Source
from support.command import cute_here
from support.seeds import seeds

pytestmark = pytest.mark.real

COUNT = 6000
ALL = Source("logs", None)
Requests = list[tuple[ReadOptions, Page]]


def line(number: int) -> str:
    return json.dumps({"n": number, "tenth": number % 10, "group": number * number // 7 % 3})


@pytest.fixture
async def log(url: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(url) as log:
        await log.produce("logs", [line(number) for number in range(COUNT)], create=True)
        yield log


@pytest.fixture
async def records(log: AsyncClient) -> list[Record]:
    return await log.read("logs", limit=COUNT)


@pytest.fixture
def requests(records: list[Record], monkeypatch: pytest.MonkeyPatch) -> Requests:
    """The pages that any client fetches in the test, with their options."""
    fetched: Requests = []
    read_page = AsyncClient._page

    async def noted(client, stream, options, *args, **named):
        fetched.append((options, page := await read_page(client, stream, options, *args, **named)))
        return page

    monkeypatch.setattr(AsyncClient, "_page", noted)
    return fetched


@pytest.mark.parametrize("seed", seeds(6))
async def test_neighbors_are_the_nearest_records_within_reach(log, records, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(neighbors, "FILTER_DISTANCE", distance := random.choice([4, 12, 9000]))
    monkeypatch.setattr(neighbors, "WINDOWS_BYTES_MAX", random.choice([50_000, 300_000]))
    before, after = random.choices(range(1, 8), k=2)
    reader = NeighborReader(log, before, after)
    groups = [each.json()["group"] for each in records]
    for first, step in ((0, 1), (COUNT - 1, -1), (COUNT - 40, 1), (40, -1), (3000, 9), (3000, -9)):
        for is_filtered in (False, True):
            for offset in range(first, COUNT if step > 0 else -1, step)[:60]:
                source, near = ALL, range(max(0, offset - 200), min(COUNT, offset + 200))
                if is_filtered:
                    source = Source("logs", f"group={groups[offset]}")
                    near = [
                        each
                        for each in near
                        if groups[each] == groups[offset] and abs(each - offset) <= distance
                    ]
                assert await reader.read(source, records[offset]) == (
                    [records[each] for each in near if each < offset][-before:],
                    [records[each] for each in near if each > offset][:after],
                ), (source, offset)


@pytest.mark.parametrize("words", ["", "--reverse", "--same group", "--same group --reverse"])
async def test_close_matches_share_local_reads(url, log, requests: Requests, words: str) -> None:
    command = "read", "logs", "tenth=3", "-C", "1", "--consistency", "linearizable"
    done = await cute_here(*command, *words.split(), "--server", url)
    assert done.stdout.count(b'"tenth": 3') == COUNT // 10
    context = [options for options, _ in requests if "tenth" not in str(options.wanted)]
    assert 2 < len(context) < 60
    assert {options.consistency for options in context} == {"local"}
    assert all(options.after >= requests[0][1].index for options in context)


async def test_sparse_matches_and_pairs_read_nothing_ahead(log, records, requests) -> None:
    reader = NeighborReader(log, 2, 2)
    for offset in (10, 20, 2000, 4000, 4010, 5990):
        await reader.read(ALL, records[offset])
    assert [len(page.records) for _, page in requests] == [2] * 12


async def test_windows_of_large_records_stay_within_their_memory(log, monkeypatch) -> None:
    monkeypatch.setattr(neighbors, "WINDOWS_BYTES_MAX", 100_000)
    await log.produce("large", [Record(b"1", headers={"h": "x" * 5000})] * 200, create=True)
    reader = NeighborReader(log, 1, 1)
    for match in await log.read("large", limit=200):
        where = f'not_set!="{match.offset // 4}"'
        older, newer = await reader.read(Source("large", where), match)
        assert len(older + newer) == (1 if match.offset in (0, 199) else 2)
        assert sum(len(window.records) for window in reader._windows._windows.values()) <= 20


async def test_gap_ahead_of_the_matches_is_no_error(log, records, monkeypatch, capsys) -> None:
    async def with_gap(*_, **__):
        raise Gap(1000, 2000, facts={})

    monkeypatch.setattr(log, "read_page", with_gap)
    reader = NeighborReader(log, 1, 1)
    for offset in range(10, 100, 10):
        found = await reader.read(ALL, records[offset])
        assert found == ([records[offset - 1]], [records[offset + 1]])
    assert capsys.readouterr().err == ""


async def test_removed_neighbors_are_reported_for_each_match(log, records, capsys) -> None:
    await log.trim("logs", 100)
    reader = NeighborReader(log, 1, 1)
    for offset in (10, 11, 12):
        assert await reader.read(ALL, records[offset]) == ([], [])
        assert f"around offset {offset} were removed" in capsys.readouterr().err


async def test_filtered_neighbors_end_at_the_log_start(log, records, monkeypatch, capsys) -> None:
    monkeypatch.setattr(neighbors, "FILTER_DISTANCE", 50)
    await log.trim("logs", 100)
    found = await NeighborReader(log, 3, 1).read(Source("logs", "tenth=0"), records[110])
    assert found == ([records[100]], [records[120]])
    assert "around offset" not in capsys.readouterr().err
