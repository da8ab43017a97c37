"""A compaction pass that sorts its keys on disk keeps the same records as a plain dictionary."""

from __future__ import annotations

import errno
import itertools
import math
import shutil
import tracemalloc
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_REFERENCE
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.batches.segment_reference import reference_body
from cute_logger.storage.compaction import planner as planning
from cute_logger.storage.compaction import sorted_keys
from cute_logger.storage.compaction.bitmap import BitmapReader
from cute_logger.storage.compaction.compact import compact
from cute_logger.storage.compaction.merge import Merge, swap
from cute_logger.storage.compaction.newest_offsets import KEY_BYTES_MAX, key_digest
from cute_logger.storage.compaction.planner import Planner
from cute_logger.storage.compaction.sorted_keys import (
    FILE_BYTES_PER_RECORD,
    SortedKeys,
    SortFailed,
    SortPlan,
    sortable_until,
)
from cute_logger.storage.errors import OffsetOutOfRange
from cute_logger.storage.indexes import sorted_runs
from cute_logger.storage.indexes.sorted_runs import SortedRuns
from cute_logger.storage.library.log import Log, LogConfig
from support.kafka_batches import kafka_batch
from support.seeds import SEED, seeds

pytestmark = pytest.mark.slow

Pair = tuple[bytes | None, bytes | None]
"""A record's key and value."""

STEP_BYTES = 200
LONG = b"x" * KEY_BYTES_MAX
AWKWARD_KEYS = [
    None,
    b"",
    b"\0",
    bytes(5),
    bytes(6),
    b"k",
    b"k\0",
    b"k" + bytes(4) + b"\5",  # the key `k`, followed by a record number
    LONG,
    LONG + b"a",
    LONG + b"b",
    key_digest(LONG + b"a"),
    LONG * 10,
]


class Table:
    """A log with the state that a leader keeps for it, and a dictionary of all its appends."""

    def __init__(self, folder: Path, keys_max: int = 4) -> None:
        self.log = Log.open(str(folder / "log"), LogConfig(segment_bytes_max=1 << 20))
        self.runs_folder = folder / "runs"
        self.keys_max = keys_max
        self.segment_bytes_max = 600
        self.disk_bytes = math.inf
        self.cleaned_until = 0
        self.tombstones_below = 0
        self.appended: dict[int, Pair] = {}

    def close(self) -> None:
        self.log.close()

    def append(self, pairs: Sequence[Pair], *, is_kafka: bool = False) -> None:
        offset = self.log.log_end_offset
        self.appended.update(enumerate(pairs, offset))
        if is_kafka:
            body = kafka_batch([(1, key, value, []) for key, value in pairs])
            self.append_batch(body, count=len(pairs), codec=CODEC_KAFKA)
        else:
            self.log.append_records([Record(value, key) for key, value in pairs], timestamp=1)

    def append_batch(self, body: bytes, **fields: int) -> None:
        position = {"base_offset": self.log.log_end_offset, "chain": self.log.last_digest}
        self.log.append([build_batch(body, timestamp=1, max_timestamp=1, **position, **fields)])

    def append_hole(self, span: int) -> None:
        """Append offsets without records, as an earlier compaction leaves them."""
        self.append_batch(encode_records([]), count=0, span=span)

    def append_segments(self, keys: Iterable[int], value: bytes | None = b"v") -> None:
        """Append a record for each key, in batches of five and segments of ten."""
        pairs = [(b"%d" % key, value) for key in keys]
        for start in range(0, len(pairs), 5):
            self.append(pairs[start : start + 5])
            if start % 10:
                self.log.roll(begins=True)
        self.log.roll(begins=True)

    def stored(self) -> dict[int, Pair]:
        return {record.offset: (record.key, record.value) for record in self.log.records()}

    def planner(self) -> Planner:
        segments = self.log.sealed_segments()
        counts = Counter[int]()
        offset = self.log.first_offset
        while offset < segments[-1].next_offset:
            for batch in self.log.read(offset, 1 << 20, below_start=True):
                counts[self.log.segment_range(batch.base_offset).stop] += batch.count
                offset = batch.next_offset
        ends = [(segment.next_offset, counts[segment.next_offset]) for segment in segments]
        sort_end = sortable_until(ends, self.keys_max, self.disk_bytes)
        return Planner(
            self.log,
            cleaned_until=self.cleaned_until,
            end_offset=segments[-1].next_offset,
            tombstones_below=self.tombstones_below,
            keys_max=self.keys_max,
            segment_bytes_max=self.segment_bytes_max,
            sort=SortPlan(SortedRuns(str(self.runs_folder)), sort_end),
        )

    def steps(self, planner: Planner) -> Generator[None]:
        """Run a pass, and yield after each step. Check the log after each swap, and at the end."""
        before, last_tombstone = self.stored(), -1
        with closing(planner):
            while planner.scan(STEP_BYTES) is not None:
                yield
            assert not planner.is_sorting
            assert not self.runs_folder.exists()
            while (step := planner.evaluate(STEP_BYTES)) is not None:
                if (planned := step[1]) is not None:
                    last_tombstone, _ = planned.last_tombstone or (-1, 0)
                    merge, bitmap = Merge(self.log, planned.run), BitmapReader(planned.bitmap)
                    try:
                        while merge.made is None:
                            merge.step(STEP_BYTES, bitmap)
                    except OffsetOutOfRange:
                        merge.abandon()
                        raise
                    swap(self.log, planned.run, merge.made)
                    self.check_current_values()
                yield
        assert planner.below > self.cleaned_until
        expected = compacted(before, planner.below, self.tombstones_below)
        assert self.stored() == self.untrimmed(expected)
        newest = {key: offset for offset, (key, _) in self.untrimmed(before).items()}
        assert max(set(newest.values()) - expected.keys(), default=-1) <= last_tombstone
        assert last_tombstone < self.tombstones_below
        self.cleaned_until = planner.below

    def run_pass(self) -> Planner:
        planner = self.planner()
        list(self.steps(planner))
        return planner

    def untrimmed(self, records: dict[int, Pair]) -> dict[int, Pair]:
        start = self.log.log_start_offset
        return {offset: pair for offset, pair in records.items() if offset >= start}

    def check_current_values(self) -> None:
        """Check that a reader of the whole log gets the same table as from all appends."""
        stored, appended = self.stored(), self.untrimmed(self.appended)
        assert stored.items() <= appended.items()
        assert current_values(stored) == current_values(appended)


def compacted(records: dict[int, Pair], below: int, tombstones_below: int) -> dict[int, Pair]:
    newest = {key: offset for offset, (key, _) in records.items() if offset < below}

    def is_kept(offset: int, key: bytes | None, value: bytes | None) -> bool:
        if key is None or offset >= below:
            return True
        is_expired = value is None and offset < tombstones_below
        return newest[key] == offset and not is_expired

    return {offset: pair for offset, pair in records.items() if is_kept(offset, *pair)}


def current_values(records: dict[int, Pair]) -> dict[bytes | int, bytes]:
    """Return the value of each key that is not deleted; a record without a key has its offset."""
    values = {offset if key is None else key: value for offset, (key, value) in records.items()}
    return {key: value for key, value in values.items() if value is not None}


def append_at_random(table: Table, random: Random, batches: int) -> None:
    keys = AWKWARD_KEYS + [b"%d" % number for number in range(random.choice([3, 20, 100]))]
    for _ in range(batches):
        pairs = [
            (random.choice(keys), random.choice([None, b"", random.randbytes(4), b"v"]))
            for _ in range(random.randint(1, 11))
        ]
        table.append(pairs, is_kafka=random.random() < 0.3)
        if random.random() < 0.1:
            table.append_hole(random.choice([1, 7, 100_000]))
        if random.random() < 0.4:
            table.log.roll(begins=True)
    table.log.roll(begins=True)


@pytest.fixture
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Table]:
    monkeypatch.setattr(sorted_keys, "PART_ENTRIES", 3)
    with closing(Table(tmp_path)) as table:
        yield table


def run_random_pass(table: Table, random: Random) -> str:
    """Run a pass, which may meet trims or be abandoned; return what kind of pass it was."""
    log = table.log
    end_offset = log.log_end_offset
    trim_share = random.choice([0, 0, 0.03])
    steps_max = random.choice([None, None, None, random.randrange(150)])
    first_offset = log.first_offset
    planner = table.planner()
    with closing(table.steps(planner)) as steps, suppress(OffsetOutOfRange):
        for _ in itertools.islice(steps, steps_max):
            if random.random() < trim_share:
                segment = log.segment_range(log.log_start_offset)
                before = random.choice([segment.stop, log.log_start_offset + 1])
                log.trim(min(before, end_offset - 1))
    if table.cleaned_until != planner.below:
        return "abandoned"
    if not planner.sort_bytes:
        return "in memory"
    if log.first_offset > first_offset:
        return "sorted during a trim"
    return "sorted" if planner.below == end_offset else "sorted in part"


def test_passes_keep_the_same_records_as_a_dictionary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kinds = Counter[str]()
    for seed in range(20 * SEED, 20 * SEED + 20):
        random = Random(seed)
        monkeypatch.setattr(sorted_keys, "PART_ENTRIES", random.choice([2, 5, 100]))
        monkeypatch.setattr(sorted_keys, "RUNS_MAX", random.choice([12, 30, 256]))
        with closing(Table(tmp_path / f"seed {seed}", random.randint(1, 12))) as table:
            for _ in range(8):
                append_at_random(table, random, random.randint(1, 15))
                table.segment_bytes_max = random.choice([100, 600, 5000])
                expired_until = random.randint(0, 2 * table.cleaned_until)
                table.tombstones_below = min(expired_until, table.cleaned_until)
                kinds[run_random_pass(table, random)] += 1
                table.check_current_values()
                assert not table.runs_folder.exists()
    assert len(kinds) == 5, kinds


@pytest.mark.parametrize("seed", seeds(2))
def test_pass_can_be_abandoned_after_each_step(table: Table, seed: int) -> None:
    random = Random(seed)
    table.keys_max = 8
    table.append_segments(range(40))
    table.append_segments(range(0, 40, 3), None)
    table.run_pass()
    table.tombstones_below = table.cleaned_until
    append_at_random(table, random, 4)
    table.append_segments(range(30, 60), None)
    end_offset = table.log.log_end_offset
    for step_count in itertools.count(1):
        planner = table.planner()
        with closing(table.steps(planner)) as steps:
            for _ in itertools.islice(steps, step_count):
                pass
        assert not table.runs_folder.exists()
        table.check_current_values()
        if table.cleaned_until == end_offset:
            break
    assert planner.sort_bytes


@pytest.mark.quick
@pytest.mark.parametrize("limit", ["runs", "disk"])
def test_deleted_keys_stay_deleted_if_the_sort_ends_before_their_tombstones(
    table: Table, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    table.append_segments(range(30))
    table.append_segments(range(30), None)
    with monkeypatch.context() as limited:
        if limit == "runs":
            limited.setattr(sorted_keys, "RUNS_MAX", 20)
        else:
            limited.setattr(table, "disk_bytes", 49 * FILE_BYTES_PER_RECORD)
        assert table.run_pass().below == 40
    table.tombstones_below = table.cleaned_until
    assert table.run_pass().below == 60
    assert table.stored() == {offset: table.appended[offset] for offset in range(40, 60)}


@pytest.mark.parametrize(("records_max", "below"), [(0, 44), (30, 44), (40, 44), (50, 50)])
def test_pass_works_in_memory_if_the_clean_part_fills_the_sort(
    table: Table, records_max: int, below: int
) -> None:
    table.append_segments(range(40))
    table.run_pass()
    table.append_segments(range(40))
    table.disk_bytes = records_max * FILE_BYTES_PER_RECORD
    planner = table.run_pass()
    assert (planner.below, planner.sort_bytes > 0) == (below, below == 50)


@pytest.mark.parametrize(("new_keys", "below"), [(4, 14), (8, 14), (9, 19)])
def test_pass_sorts_only_if_two_passes_in_memory_would_not_suffice(
    table: Table, new_keys: int, below: int
) -> None:
    table.append_segments(range(10))
    table.run_pass()
    table.append_segments(range(new_keys))
    planner = table.run_pass()
    assert (planner.below, planner.sort_bytes > 0) == (below, new_keys == 9)


def test_library_still_stops_at_its_limit_on_keys(table: Table) -> None:
    table.append_segments(range(40))
    assert table.log.compact(keys_max=4) == 4


def test_default_sort_takes_the_documented_number_of_records() -> None:
    segments = [(end, 1_000_000) for end in range(1, 100)]
    assert sortable_until(segments, 500_000, math.inf) == 64


def test_memory_does_not_grow_with_the_offsets(table: Table) -> None:
    for key in [*range(20), *range(20)]:
        table.append([(b"%d" % key, b"v")])
        table.append_hole(1 << 30)
        table.log.roll(begins=True)
    planner = table.planner()
    tracemalloc.start()
    try:
        for _ in table.steps(planner):
            assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()
    assert planner.sort_bytes
    assert len(table.stored()) == 20


def test_files_and_steps_are_bounded(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_keys, "PART_ENTRIES", 100)
    table.keys_max = 1000
    for start in range(0, 3000, 50):
        table.append([(LONG + b"%d" % key, b"") for key in range(start, start + 50)])
    table.log.roll(begins=True)
    planner = table.planner()
    totals = [0]
    disk_bytes = 0
    for _ in table.steps(planner):
        totals.append(planner.sort_bytes)
        disk_bytes = max(disk_bytes, sum(f.stat().st_size for f in table.runs_folder.glob("*")))
    entry_bytes = FILE_BYTES_PER_RECORD - 3
    assert totals[-1] == 2 * 3000 * entry_bytes
    assert max(b - a for a, b in itertools.pairwise(totals)) <= 110 * entry_bytes
    assert 3000 * entry_bytes < disk_bytes <= 3000 * FILE_BYTES_PER_RECORD


def damage_file(folder: Path) -> None:
    data = (folder / "0-0").read_bytes()
    (folder / "0-0").write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def truncate_file(folder: Path) -> None:
    (folder / "0-0").write_bytes(b"")


def block_folder(folder: Path) -> None:
    shutil.rmtree(folder)
    folder.touch()


@pytest.mark.parametrize("harm", [damage_file, truncate_file, shutil.rmtree, block_folder])
def test_harm_to_the_files_fails_the_sort(table: Table, harm: Callable[[Path], None]) -> None:
    table.append_segments([*range(20), *range(20)])
    planner = table.planner()
    while not (table.runs_folder / "1-0").exists():
        planner.scan(STEP_BYTES)
    harm(table.runs_folder)
    with pytest.raises(SortFailed):
        list(iter(lambda: planner.scan(STEP_BYTES), None))
    with pytest.raises(SortFailed, match="interrupted"):
        planner.scan(STEP_BYTES)


def test_closed_sort_deletes_its_files_and_writes_no_more(table: Table) -> None:
    table.append_segments(range(20))
    planner = table.planner()
    while not table.runs_folder.exists():
        planner.scan(STEP_BYTES)
    planner.close()
    with pytest.raises(SortFailed, match="interrupted"):
        planner.scan(STEP_BYTES)
    assert not table.runs_folder.exists()


def test_result_is_refused_for_a_batch_whose_number_is_unknown(table: Table) -> None:
    table.append_segments(range(20))
    first, second = table.log.sealed_segments()
    plan = SortPlan(SortedRuns(str(table.runs_folder)), first.next_offset)
    keys = SortedKeys(table.log, plan, tombstones_below=0, keys_max=4, step_bytes=STEP_BYTES)
    list(iter(keys.step, None))
    with pytest.raises(SortFailed, match="expected a batch at offset 0, got 5"):
        keys.bitmap(first, table.log.read(5, 0)[0])
    with pytest.raises(SortFailed, match="segment at offset 10"):
        keys.bitmap(second, table.log.read(10, 0)[0])


def test_full_disk_fails_the_sort(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    def make_folders(path: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(sorted_runs, "make_folders", make_folders)
    table.append_segments(range(20))
    with pytest.raises(SortFailed, match="No space left"):
        table.run_pass()


def test_lost_entries_fail_the_sort(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    add = SortedRuns.add
    monkeypatch.setattr(SortedRuns, "add", lambda runs, part, is_last: add(runs, part[1:], is_last))
    table.append_segments(range(20))
    with pytest.raises(SortFailed, match="expected 20 sorted keys"):
        table.run_pass()


def test_more_records_than_planned_fail_the_sort(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files may still have segments that the leader's state has trimmed."""
    table.append_segments(range(20))
    planner = table.planner()
    monkeypatch.setattr(sorted_keys, "RUNS_MAX", 9)
    with pytest.raises(SortFailed, match="at most 18 records"):
        list(table.steps(planner))


def test_swap_at_any_step_of_a_sort_loses_no_current_value(tmp_path: Path) -> None:
    """A swap makes a cursor read its segment again, and changes the numbers of records."""
    failures = set[str]()
    for step_count in itertools.count(1):
        with closing(Table(tmp_path / str(step_count))) as table:
            table.append_segments([0, 0])
            for start in range(1, 25, 4):
                table.append([(b"%d" % key, bytes(30)) for key in range(start, start + 4)])
            table.log.roll(begins=True)
            planner = table.planner()
            steps = table.steps(planner)
            list(itertools.islice(steps, step_count))
            if not planner.is_sorting:
                steps.close()
                if planner.sort_bytes:
                    break
                continue
            compact(table.log, keys_max=1)
            try:
                list(steps)
            except SortFailed as error:
                failures.add(str(error).split()[0])
            table.check_current_values()
    assert failures == {"expected", "the"}


def test_full_bitmap_ends_the_sorted_pass_after_its_merge(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The planner then evaluates the new segment, whose records the sort has not numbered."""
    monkeypatch.setattr(planning, "BITMAP_BYTES_MAX", 0)
    for key in [*range(20), *range(20)]:
        table.append([(b"%d" % key, b"v")])
    table.log.roll(begins=True)
    with pytest.raises(SortFailed, match="changed after the sort"):
        table.run_pass()
    assert 20 < len(table.stored()) < 40
    table.check_current_values()


def test_sort_ends_at_a_trimmed_reference_that_is_still_in_the_files(table: Table) -> None:
    table.append_segments(range(20))
    table.append_batch(reference_body(7, 0), count=0, span=3, codec=CODEC_REFERENCE)
    table.log.roll(begins=True)
    limits = {"tombstones_below": 0, "keys_max": 4, "segment_bytes_max": 600}
    sort = SortPlan(SortedRuns(str(table.runs_folder)), 23)
    planner = Planner(table.log, cleaned_until=0, end_offset=23, sort=sort, **limits)
    with pytest.raises(OffsetOutOfRange):
        list(iter(lambda: planner.scan(STEP_BYTES), None))
