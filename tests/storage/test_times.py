"""The time index finds the first batch at or after a time, whatever the state of its files."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cute_logger.storage import Log, Record
from cute_logger.storage.batches.batch import Batch, build_batch
from cute_logger.storage.batches.record import encode_records
from cute_logger.storage.errors import DamagedBatch, OffsetOutOfRange
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.log import log as node_log
from cute_logger.storage.log.idle_segments import IdleSegments
from cute_logger.storage.log.log import LogConfig, search_by_time
from cute_logger.storage.segments.offset_index import START
from cute_logger.storage.segments.time_index import TimeIndex
from cute_logger.storage.segments.time_search import SearchBudget, SearchPaused

SMALL = LogConfig(segment_bytes_max=700, index_interval_bytes=200)
folders = itertools.count()


def fill(log: Log, timestamps: list[int], appended: int = 0) -> None:
    """Append a batch for each timestamp, as a node does at the time `appended`."""
    for timestamp in timestamps:
        batch = build_batch(
            encode_records([Record(b"v" * 30, timestamp=timestamp)]),
            count=1,
            base_offset=log.log_end_offset,
            timestamp=appended,
            max_timestamp=max(appended, timestamp),
            chain=log.last_digest,
        )
        log.append([batch])


def expected(timestamps: list[int], wanted: int, start: int = 0) -> int:
    return next(
        (at for at in range(start, len(timestamps)) if timestamps[at] >= wanted), len(timestamps)
    )


def times_files(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.times"))


timestamps_of_records = st.lists(st.integers(0, 40), max_size=40)


@settings(max_examples=60)
@given(timestamps_of_records, st.integers(0, 40), timestamps_of_records, st.sampled_from([0, 99]))
def test_time_lookup_matches_a_scan(tmp_path_factory, first, split, second, appended) -> None:
    folder = tmp_path_factory.mktemp("log") / str(next(folders))
    with Log.open(str(folder), SMALL) as log:
        fill(log, first, appended)
        for wanted in (0, split, 41):
            assert log.find_timestamp(wanted) == expected(first, wanted)
        vouched = log.sync()
    with Log.open(str(folder), SMALL, vouched=vouched) as log:
        fill(log, second, appended)
        for wanted in range(0, 42, 3):
            assert log.find_timestamp(wanted) == expected(first + second, wanted)
    with Log.open(str(folder), SMALL) as log:
        for wanted in range(0, 42, 3):
            assert log.find_timestamp(wanted) == expected(first + second, wanted)


def test_time_lookup_starts_from_an_offset(tmp_path: Path) -> None:
    timestamps = [5, 9, 1, 2, 3, 4, 5, 6, 7, 8] * 3
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, timestamps)
        assert log.segment_count > 3
        log.trim(15)
        assert log.find_timestamp(0) == 15
        for start in range(15, 31):
            found = log.find_timestamp(9, start)
            assert start <= found <= expected(timestamps, 9, start)
        with pytest.raises(OffsetOutOfRange):
            log.find_timestamp(0, 14)
        with pytest.raises(OffsetOutOfRange):
            log.find_timestamp(0, 31)


def test_sealed_segments_have_a_time_index_and_are_not_scanned(tmp_path: Path, monkeypatch) -> None:
    timestamps = list(range(100, 140))
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, timestamps)
        state = log.sync()
    assert len(times_files(tmp_path)) == len(state.segments) - 1
    built = []
    save = TimeIndex.save

    def counted(self: TimeIndex, *args: Any) -> None:
        built.append(args)
        save(self, *args)

    monkeypatch.setattr(TimeIndex, "save", counted)
    with Log.open(str(tmp_path), SMALL, vouched=state) as log:
        for wanted in range(95, 145):
            assert log.find_timestamp(wanted) == expected(timestamps, wanted)
    assert len(built) == 1, "only of the segment that was not sealed"


def test_records_older_than_their_append_are_searched_once(tmp_path: Path, monkeypatch) -> None:
    timestamps = list(range(100, 180))
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, timestamps, appended=999)
        state = log.sync()
    looked_at = []
    newest = Batch.newest_timestamp

    def counted(self: Batch) -> int:
        looked_at.append(self.base_offset)
        return newest(self)

    monkeypatch.setattr(Batch, "newest_timestamp", counted)
    for is_first in (True, False):
        with Log.open(str(tmp_path), SMALL, vouched=state) as log:
            assert log.find_timestamp(170) == 70
            assert (len(looked_at) > 70) == is_first
            looked_at.clear()
            for wanted in range(100, 170):
                assert log.find_timestamp(wanted) == wanted - 100
            assert len(looked_at) < 70 * 10, "no more than lie between two entries"
            looked_at.clear()


@pytest.mark.parametrize("spoil", [Path.unlink, lambda path: path.write_bytes(b"")])
def test_missing_time_index_is_rebuilt(tmp_path: Path, spoil) -> None:
    timestamps = list(range(100, 140))
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, timestamps)
        state = log.sync()
    files = {path: path.read_bytes() for path in times_files(tmp_path)}
    for path in files:
        spoil(path)
    with Log.open(str(tmp_path), SMALL, vouched=state) as log:
        assert log.find_timestamp(139) == 39
    assert {path: path.read_bytes() for path in files} == files


def test_any_flipped_bit_is_noticed(tmp_path: Path) -> None:
    timestamps = [*range(100, 112), *range(50, 75)]
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, timestamps)
        state = log.sync()
    path = times_files(tmp_path)[0]
    good = path.read_bytes()
    for at in range(len(good)):
        path.write_bytes(good[:at] + bytes([good[at] ^ 0x10]) + good[at + 1 :])
        with Log.open(str(tmp_path), SMALL, vouched=state) as log:
            for wanted in (50, 103, 111, 112):
                assert log.find_timestamp(wanted) == expected(timestamps, wanted)
        assert path.read_bytes() == good


def test_time_index_of_an_earlier_segment_version_is_not_trusted(tmp_path: Path) -> None:
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, [1, 2, 3])
        vouched = log.sync()
        fill(log, [50])
        log.roll()
        assert times_files(tmp_path)
    with Log.open(str(tmp_path), SMALL, vouched=vouched) as log:
        assert log.find_timestamp(40) == 3
        fill(log, [4])
        assert log.find_timestamp(40) == 4
        assert log.find_timestamp(4) == 3


def test_log_rewritten_to_the_same_length_gets_a_new_time_index(tmp_path: Path) -> None:
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, [1, 2, 3])
        vouched = log.sync()
        fill(log, [50])
        log.roll()
    with Log.open(str(tmp_path), SMALL, vouched=vouched) as log:
        fill(log, [4])
        assert log.find_timestamp(5) == 4
        assert log.find_timestamp(4) == 3


def test_time_index_is_removed_with_its_trimmed_segment(tmp_path: Path) -> None:
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, list(range(40)))
        before = len(times_files(tmp_path))
        log.trim(20)
        log.sync()
        log.remove_trimmed()
        assert 0 < len(times_files(tmp_path)) < before


def test_damage_found_during_a_lookup_is_reported(tmp_path: Path) -> None:
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, list(range(40)))
        state = log.sync()
    for path in times_files(tmp_path):
        path.unlink()
    store = min(tmp_path.glob("*.log"))
    data = bytearray(store.read_bytes())
    data[-1] ^= 1
    store.write_bytes(data)
    with Log.open(str(tmp_path), SMALL, vouched=state) as log:
        with pytest.raises(DamagedBatch) as caught:
            log.find_timestamp(30)
        assert caught.value.path == str(store)


def test_time_index_of_another_segment_is_ignored(tmp_path: Path) -> None:
    index = TimeIndex(100)
    index.add(0, 0, 7)
    index.add(1, 100, 9)
    index.save(OS_FILES, f"{tmp_path}/x", b"a" * 16)
    assert TimeIndex.open(OS_FILES, f"{tmp_path}/x", b"b" * 16) is None
    found = TimeIndex.open(OS_FILES, f"{tmp_path}/x", b"a" * 16)
    assert found is not None
    assert found.find(7) == START
    assert found.find(8) == (1, 100)
    assert found.max_timestamp == 9


@pytest.mark.parametrize("appended", [0, 999])
@pytest.mark.parametrize("open_max", [1, 32])
def test_searches_in_steps_finish_while_the_log_changes(
    tmp_path: Path, appended: int, open_max: int
) -> None:
    """With one open segment, each step finds that its segment was closed."""
    with node_log.Log.open(str(tmp_path), SMALL) as log:
        fill(log, list(range(100, 140)), appended)
    for path in times_files(tmp_path):
        path.unlink()
    budgets = {wanted: SearchBudget(1) for wanted in (120, 133, 139, 144)}
    found = {}
    with node_log.Log.open(str(tmp_path), SMALL, idle=IdleSegments(open_max)) as log:
        for step in range(300):
            if step < 5:
                assert not found
                fill(log, [140 + step], appended)
                log.trim(2 * step)
            for wanted in sorted(budgets.keys() - found.keys()):
                try:
                    found[wanted] = search_by_time(log, wanted, None, budgets[wanted])
                except SearchPaused:
                    log.read(log.log_start_offset, 1)
        assert found == {wanted: wanted - 100 for wanted in budgets}
        assert search_by_time(log, 133, None, SearchBudget(1)) == 33, "now it takes one step"


def test_missing_time_index_is_built_without_decoding(tmp_path: Path, monkeypatch) -> None:
    with Log.open(str(tmp_path), SMALL) as log:
        fill(log, [7] * 40, appended=7)
    for path in times_files(tmp_path):
        path.unlink()
    with Log.open(str(tmp_path), SMALL) as log:
        monkeypatch.delattr(Batch, "rows")
        assert log.find_timestamp(8) == 40
