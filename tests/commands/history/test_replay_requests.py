"""The requests and temporary files of a replay. No node runs: the location has every record."""

from __future__ import annotations

import mmap
import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from cute_logger.client import Gap, Page, Record
from cute_logger.client.api.read_options import ReadOptions
from cute_logger.commands.backup.location import READ_AHEAD_BYTES, Folder, UnreachableLocation
from cute_logger.commands.history import expiring
from cute_logger.commands.history.catalog import Catalog
from cute_logger.commands.history.replay import files
from cute_logger.commands.history.replay.client import HistoryPages
from cute_logger.commands.history.replay.prefetch import Prefetcher
from cute_logger.commands.history.replay.scratch import Scratch
from support.hourly_history import HOUR_MS, write_hourly
from support.seeds import seeds
from support.waiting import DEADLINE_S, until

from .conftest import OLD_MS

pytestmark = pytest.mark.slow

HOURS = 60
TIMES = [OLD_MS + offset // 2 * HOUR_MS for offset in range(2 * HOURS)]


class TrimmedStream:
    """The responses of nodes that have trimmed all records."""

    async def page(self, *_: Any, **__: Any) -> Page:
        return Page("logs", [], len(TIMES), len(TIMES), len(TIMES), 1, 1, 0, stream_id="c-1")

    async def trimmed_below(self, page: Page) -> int:
        return page.log_start_offset

    async def noted_tokens(self, stream: str) -> set[str]:
        return set()


class Location(Folder):
    """A folder with two records for each hour, which counts its reads."""

    def __init__(self, path: Path, times: list[int] = TIMES, old: range = range(0)) -> None:
        """The commits of the hours in `old` are as from release 0.6.0."""
        super().__init__(str(path))
        self.catalog, self.requests = Catalog(Folder(str(path)), "logs", 0), list[str]()
        records = [Record(b"v", None, {}, ms, n, None, "logs", n + 2) for n, ms in enumerate(times)]
        for hour in range(HOURS):
            write_hourly(self.catalog, [records[2 * hour :][:2]], "c-1", is_old=hour in old)

    def read(self, name: str) -> bytes:
        self.requests.append(name)
        return super().read(name)

    def parts(self, name: str, size: int) -> Iterator[bytes]:
        self.requests.append(name)
        return super().parts(name, size)

    async def replay(self, order: str = "asc", **options: Any) -> list[int]:
        """Return the offsets that a read of the whole range yields."""
        self.requests.clear()
        found, offset = [], None
        with closing(HistoryPages(TrimmedStream(), self, Mock())) as source:
            while offset != (len(TIMES) if order == "asc" else 0):
                asked = ReadOptions(offset, order=order, stream_id="c-1", **options)
                page = await source.page("logs", asked, None, is_exact=True)
                found += [each.offset for each in page.records]
                offset = page.next_offset
        return found if order == "asc" else found[::-1]


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_commits_are_fetched_concurrently_and_each_file_once(
    tmp_path: Path, order: str
) -> None:
    together = threading.Barrier(8, timeout=DEADLINE_S)

    class Slow(Location):
        def read(self, name: str) -> bytes:
            if Path(name).stem in map(str, range(20, 28)):
                together.wait()
            return super().read(name)

    location = Slow(tmp_path, old=range(HOURS))
    assert await location.replay(order) == [*range(len(TIMES))]
    assert sum(name.endswith(".parquet") for name in location.requests) == HOURS


async def test_bundled_commits_are_not_requested(tmp_path: Path) -> None:
    location = Location(tmp_path)
    for order in ("asc", "desc"):
        assert await location.replay(order) == [*range(len(TIMES))]
        assert not {Path(name).stem for name in location.requests} & {*map(str, range(4, 32))}


async def test_request_that_fails_ahead_of_the_reader_is_repeated(tmp_path: Path) -> None:
    failed = []

    class Flaky(Location):
        def parts(self, name: str, size: int) -> Iterator[bytes]:
            if threading.current_thread().name.startswith("cute-replay"):
                failed.append(name)
                raise UnreachableLocation("down")
            return super().parts(name, size)

    assert await Flaky(tmp_path).replay() == [*range(len(TIMES))]
    assert failed


@pytest.mark.parametrize("first", [OLD_MS, 2 * OLD_MS], ids=["ascending", "one in the future"])
async def test_last_hour_is_found_without_reading_every_commit(tmp_path: Path, first: int) -> None:
    location = Location(tmp_path, [first, *TIMES[1:]])
    for order in ("asc", "desc"):
        for since, expected in (TIMES[-1], [118, 119]), (TIMES[-1] + 1, []):
            assert await location.replay(order, from_time=since, to_time=since + 9) == expected
            assert len(location.requests) < HOURS / 3


@pytest.mark.parametrize("seed", seeds(1))
async def test_time_range_is_exact_among_older_commits_and_late_records(
    tmp_path: Path, seed: int
) -> None:
    random = Random(seed)
    times = [random.choice(TIMES) if random.random() < 0.1 else ms for ms in TIMES]
    location = Location(tmp_path, times, old=range(20, 30))
    for since in random.sample(TIMES, 6):
        expected = [offset for offset, ms in enumerate(times) if ms >= since]
        assert await location.replay(random.choice(["asc", "desc"]), from_time=since) == expected


async def test_adjacent_expired_files_are_one_gap(tmp_path: Path) -> None:
    location, done = Location(tmp_path), expiring.ExpiryResult("logs")
    expiring.expire(location.catalog, TIMES[100], done, is_dry_run=False)
    for order in ("asc", "desc"):
        with pytest.raises(Gap, match="expired") as gap:
            await location.replay(order)
        assert (gap.value.start, gap.value.end) == (0, 100)
        assert sum(not name.endswith(".json") for name in location.requests) <= HOURS + 2


@pytest.mark.parametrize("change", [0, -9, 9], ids=["intact", "shorter", "longer"])
async def test_large_files_are_fetched_ahead_into_maps_and_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: int
) -> None:
    mapped = Mock(wraps=mmap)
    mapped.ACCESS_COPY = mmap.ACCESS_COPY
    monkeypatch.setattr(files, "_MAPPED_BYTES_MIN", 1)
    monkeypatch.setattr(files, "mmap", mapped)
    location = Location(tmp_path)
    if change:
        path = tmp_path / location.catalog.commit(40).files[0].name
        os.truncate(path, path.stat().st_size + change)
        with pytest.raises(Gap, match="damaged"):
            await location.replay()
    else:
        assert await location.replay() == [*range(len(TIMES))]
        assert sum(name.endswith(".parquet") for name in location.requests) == HOURS
    assert mapped.mmap.call_count > HOURS / 2


async def test_prefetched_bytes_are_bounded_until_they_are_dropped() -> None:
    with closing(Prefetcher()) as prefetcher:
        held = [prefetcher.submit(bytes, READ_AHEAD_BYTES // 4) for _ in range(9)]
        assert sum(each is not None for each in held) == 3
        held.clear()
        await until(lambda: bool(prefetcher.submit(bytes, READ_AHEAD_BYTES * 3 // 4)))


async def test_replay_removes_only_abandoned_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    location, running = Location(tmp_path / "history"), Scratch()
    (scratch / "cute-of-another-program").mkdir()
    (scratch / "cute-history-replay-link").symlink_to(tmp_path / "history")
    running.new_folder()
    kept = {*scratch.iterdir()}
    (scratch / "cute-history-replay-killed" / "commit").mkdir(parents=True)
    assert await location.replay(from_time=TIMES[-1])
    assert {*scratch.iterdir()} == kept
