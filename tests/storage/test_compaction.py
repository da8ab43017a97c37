"""Compaction keeps each key's newest record unchanged at its offset. A crash at any step leaves
either the old segments or the new ones."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cute_logger.storage import (
    BadCopy,
    Batch,
    CorruptBatch,
    DamagedBatch,
    Log,
    LogConfig,
    LogState,
    Record,
    StoredRecord,
    build_batch,
    compact,
    encode_records,
    parse_batch,
)
from cute_logger.storage.batches.codec import CODEC_REFERENCE
from cute_logger.storage.batches.segment_reference import reference_body
from cute_logger.storage.compaction import planner as planning
from cute_logger.storage.compaction.batch_rewriter import (
    MERGED_BYTES,
    PASSED_BYTES_MIN,
    BatchRewriter,
)
from cute_logger.storage.compaction.bitmap import BitmapReader, WrongBitmap, compress_bitmap
from cute_logger.storage.compaction.merge import Merge, Run
from cute_logger.storage.compaction.newest_offsets import NewestOffsets
from cute_logger.storage.compaction.planner import Planner
from cute_logger.storage.errors import OffsetOutOfRange
from cute_logger.storage.filesystem import Buffer, OsFileSystem
from cute_logger.storage.log.verify import VerifyCursor, verify

pytestmark = pytest.mark.slow

CONFIG = LogConfig(segment_bytes_max=2000, index_interval_bytes=200)


def record(key: int | None, value: bytes | None = b"v", timestamp: int | None = None) -> Record:
    return Record(value, None if key is None else b"key %d" % key, {}, timestamp)


def fill(log: Log, keys: list[int | None], *, per_batch: int = 2, rolls_each: int = 5) -> None:
    """Append one record per key, with `per_batch` per batch and
    `rolls_each` batches per segment."""
    for number, at in enumerate(range(0, len(keys), per_batch)):
        records = [record(key, b"%d" % (at + n)) for n, key in enumerate(keys[at : at + per_batch])]
        log.append_records(records, timestamp=1000 + number)
        if number % rolls_each == rolls_each - 1:
            log.roll()


def newest(records: list[StoredRecord], below: int) -> list[StoredRecord]:
    """Return the records that must remain after compacting below the offset `below`."""
    last = {each.key: each.offset for each in records if each.offset < below}
    return [
        each
        for each in records
        if each.key is None or each.offset >= below or last[each.key] == each.offset
    ]


def verify_all(log: Log) -> None:
    at = VerifyCursor()
    while at.offset < log.log_end_offset:
        at, _ = verify(log, at, 300)


@pytest.mark.quick
def test_the_newest_record_of_each_key_stays_where_it_was(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        before = list(log.records())
        below = compact(log)
        assert below == 90
        assert list(log.records()) == newest(before, below)
        assert log.log_end_offset == 100
        verify_all(log)


@pytest.mark.quick
def test_records_without_a_key_stay_for_ever(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [None if n % 3 else 1 for n in range(60)])
        kept = [each.offset for each in log.records() if each.key is None]
        compact(log, cleaned_until=compact(log))
        assert [each.offset for each in log.records() if each.key is None] == kept


@pytest.mark.quick
def test_tombstone_is_removed_only_below_the_given_offset(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        log.append_records([record(1), record(2)], timestamp=1)
        log.append_records([record(1, None), record(2, None)], timestamp=2)
        log.roll()
        log.append_records([record(3)], timestamp=3)
        below = compact(log, tombstones_below=4)
        assert [each.offset for each in log.records()] == [2, 3, 4], "not in the first pass"
        assert compact(log, cleaned_until=below) == 4
        assert [each.offset for each in log.records()] == [2, 3, 4]
        compact(log, cleaned_until=below, tombstones_below=3)
        assert [each.offset for each in log.records()] == [3, 4]


def test_the_last_segment_is_left_alone(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [1] * 20, rolls_each=100)
        log.roll()
        assert compact(log) == 0
        assert len(list(log.records())) == 20


def test_last_nonempty_segment_is_compacted_after_a_roll(
    tmp_path: Path,
) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [1] * 20, rolls_each=100)
        log.roll(begins=True)
        assert compact(log) == 20
        assert [each.offset for each in log.records()] == [19]
        log.remove_trimmed()
        state = log.sync()
    with Log.open(str(tmp_path / "log"), CONFIG, vouched=state) as log:
        assert compact(log) == 20
        assert log.append_records([record(1)], timestamp=1).base_offset == 20
        at = VerifyCursor()
        while at.offset < log.log_end_offset:
            at, _ = verify(log, at, 1)
        log.roll(begins=True)
        log.trim(21, keeps_newest=False)
        log.remove_trimmed()
        state = log.sync()
        assert state.segments == ((21, 0),)
    with Log.open(str(tmp_path / "log"), CONFIG, vouched=state) as log:
        assert log.append_records([record(1)], timestamp=1).base_offset == 21


def test_roll_keeps_an_empty_last_segment(tmp_path: Path) -> None:
    with Log.open(str(tmp_path), CONFIG) as log:
        fill(log, [1] * 4)
        for _ in range(2):
            log.roll(begins=True)
        assert log.segment_count == 2
        assert log.append_records([record(1)], timestamp=1).base_offset == 4


def next_batch(log: Log, chain: bytes) -> Batch:
    body, end = encode_records([record(1)]), log.log_end_offset
    return build_batch(body, count=1, base_offset=end, timestamp=1, max_timestamp=1, chain=chain)


@pytest.mark.parametrize("reopens", ["no", "from files", "from state"])
@pytest.mark.parametrize("cause", ["roll", "torn append"])
@pytest.mark.parametrize("keeps_record", [True, False])
def test_stand_alone_log_chains_to_its_rewritten_newest_batch(
    tmp_path: Path, cause: str, reopens: str, keeps_record: bool
) -> None:
    with ExitStack() as stack:
        log = stack.enter_context(Log.open(str(tmp_path), CONFIG))
        fill(log, [1] * 4)
        log.append_records([record(1, None)], timestamp=1)
        log.roll(begins=True)
        if cause == "torn append":
            torn = next_batch(log, log.last_digest).data[:-1]
            log.close()
            max(tmp_path.glob("*.log")).write_bytes(torn)
            log = stack.enter_context(Log.open(str(tmp_path), CONFIG))
        compact(log, cleaned_until=compact(log), tombstones_below=0 if keeps_record else 5)
        if reopens != "no":
            state = log.sync() if reopens == "from state" else None
            log.close()
            log = stack.enter_context(Log.open(str(tmp_path), CONFIG, vouched=state))
        (last,) = log.read(4, 0)
        assert (log.last_digest == last.digest()) == (reopens != "from state")
        assert (log.last_batch.base_offset, log.last_batch.count) == (0, keeps_record)
        log.append([next_batch(log, last.digest())])
        verify_all(log)


@pytest.mark.parametrize("vouched", [None, LogState()], ids=["stand-alone", "checkpointed"])
def test_batch_built_before_the_newest_was_rewritten_still_follows_it(
    tmp_path: Path, vouched: LogState | None
) -> None:
    with Log.open(str(tmp_path), CONFIG, vouched=vouched) as log:
        fill(log, [1] * 4)
        built = next_batch(log, log.last_digest)
        log.roll(begins=True)
        compact(log)
        cursor, _ = verify(log, VerifyCursor(), 1000)
        log.append([built])
        assert verify(log, cursor, 1000)[0].offset == 5
        verify_all(log)
        state = log.sync()
    with Log.open(str(tmp_path), CONFIG, vouched=state) as log:
        verify_all(log)


def test_other_chain_after_a_rewritten_newest_batch_is_damage(tmp_path: Path) -> None:
    with Log.open(str(tmp_path), CONFIG) as log:
        fill(log, [1] * 4)
        log.roll(begins=True)
        compact(log)
        log.append([next_batch(log, b"x" * 16)])
        with pytest.raises(DamagedBatch):
            verify_all(log)


@pytest.mark.parametrize("vouched", [None, LogState()], ids=["stand-alone", "checkpointed"])
def test_append_after_a_compaction_can_be_replayed_on_the_checkpoint_before(
    tmp_path: Path, vouched: LogState | None
) -> None:
    with Log.open(str(tmp_path), CONFIG, vouched=vouched) as log:
        fill(log, [1] * 4)
        log.roll(begins=True)
        state = log.sync()
        assert compact(log) == 4
        appended = log.append_records([record(1)], timestamp=1)
    with Log.open(str(tmp_path), CONFIG, vouched=state) as log:
        log.append([appended])
        verify_all(log)


def test_small_segments_become_one(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, list(range(40)), rolls_each=1)
        assert log.segment_count == 20
        before = list(log.records())
        compact(log)
        assert log.segment_count <= 4
        assert list(log.records()) == before


def test_keys_beyond_the_memory_limit_take_more_passes(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [n % 20 for n in range(80)], per_batch=5)
        before = list(log.records())
        below, calls = 0, 0
        while below < 75:
            after = compact(log, cleaned_until=below, keys_max=3)
            assert after > below
            below, calls = after, calls + 1
        assert calls == 25
        assert list(log.records()) == newest(before, 75)


def test_reads_begin_and_end_anywhere_in_a_hole(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [n % 3 for n in range(100)])
        compact(log)
        left = list(log.records())
        for start in range(101):
            assert list(log.records(start)) == [each for each in left if each.offset >= start]
            batches = log.read(start, 0)
            assert not batches or batches[0].base_offset <= start < batches[0].next_offset


def test_compaction_preserves_visible_timestamps(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        log.append_records([record(1), record(2, timestamp=5)], timestamp=10)
        log.append_records([record(1), record(3, timestamp=99)], timestamp=20)
        log.append_records([record(4)], timestamp=30)
        log.roll()
        log.append_records([record(5)], timestamp=40)
        compact(log)
        found = [(each.offset, each.timestamp) for each in log.records()]
        assert found == [(1, 5), (2, 20), (3, 99), (4, 30), (5, 40)]
        assert log.read(0, 0)[0].max_timestamp == 99


def test_a_log_is_opened_again_by_its_files_or_by_a_checkpoint(tmp_path: Path) -> None:
    folder = str(tmp_path / "log")
    with Log.open(folder, CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        compact(log)
        left = list(log.records())
        state = log.sync()
        log.remove_trimmed()
    kept = LogState.from_list(json.loads(json.dumps(state.to_list())))
    assert kept == state
    assert kept.compacted
    for vouched in (state, None):
        with Log.open(folder, CONFIG, vouched=vouched) as log:
            assert list(log.records()) == left
            verify_all(log)
            assert compact(log, cleaned_until=90) == 90


def test_a_checkpoint_from_before_brings_the_old_segments_back(tmp_path: Path) -> None:
    folder = str(tmp_path / "log")
    with Log.open(folder, CONFIG, vouched=LogState()) as log:
        fill(log, [n % 7 for n in range(100)])
        before = list(log.records())
        state = log.sync()
        compact(log)
    with Log.open(folder, CONFIG, vouched=state) as log:
        assert list(log.records()) == before
        assert log.sync() == state
        verify_all(log)


def test_a_new_segment_may_be_compacted_again(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        below = 0
        for _ in range(5):
            fill(log, [n % 11 for n in range(60)])
            before = list(log.records())
            below = compact(log, cleaned_until=below)
            assert list(log.records()) == newest(before, below)
            verify_all(log)
            log.remove_trimmed()
        stores = [name for name in (tmp_path / "log").iterdir() if name.suffix == ".log"]
        assert len(stores) == log.segment_count


def test_digest_after_a_compacted_segment_detects_a_divergent_history(tmp_path: Path) -> None:
    """The batch after a compacted segment carries the digest of a batch that was removed."""
    folder = tmp_path / "log"
    with Log.open(str(folder), CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        compact(log)
        state = log.sync()
        log.remove_trimmed()
    first, *others = state.compacted
    for wrong in (first._replace(bridge=bytes(16)), first._replace(digest=bytes(16))):
        other = LogState(
            state.log_start_offset, state.log_end_offset, state.segments, (wrong, *others)
        )
        with (
            Log.open(str(folder), CONFIG, vouched=other) as log,
            pytest.raises(DamagedBatch, match=r"hash chain|compaction"),
        ):
            verify_all(log)


def test_a_compacted_segment_is_repaired_with_its_own_bytes_only(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    with Log.open(str(folder), CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        old = log.read(0, 10**6)
        compact(log)
        state = log.sync()
        log.remove_trimmed()
        good = log.read(0, 10**6)
    (store,) = (path for path in folder.glob("0*-1.log") if path.name.startswith("0" * 20))
    size = state.segments[0][1]
    store.write_bytes(bytes(size))
    with Log.open(str(folder), CONFIG, vouched=state) as log:
        with pytest.raises(BadCopy):
            log.mend(0, b"".join(batch.data for batch in old))
        log.mend(0, b"".join(batch.data for batch in good))
        assert log.read(0, 10**6) == good
        verify_all(log)


def test_a_damaged_batch_is_not_rewritten_into_a_good_one(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        store = next(iter(sorted((tmp_path / "log").glob("*.log"))))
        data = bytearray(store.read_bytes())
        data[300] ^= 1
        store.write_bytes(data)
        with pytest.raises(DamagedBatch):
            compact(log)
        assert not list((tmp_path / "log").glob("*.new"))


def test_trim_below_a_run_in_progress_ends_it(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        compaction = Merge(log, Run.of(log.sealed_segments()[:3]))
        compaction.step(100, lambda batch: b"\1" * batch.count)
        log.trim(50)
        with pytest.raises(Exception, match="outside"):
            compaction.step(100, lambda batch: b"\1" * batch.count)
        compaction.abandon()
        assert not list((tmp_path / "log").glob("*.new"))


def test_segments_that_a_compaction_needs_outlive_a_trim(tmp_path: Path) -> None:
    with Log.open(str(tmp_path / "log"), CONFIG) as log:
        fill(log, [n % 7 for n in range(100)])
        log.keeps_trimmed = True
        log.trim(50)
        log.append_records([record(1)], timestamp=9999)
        assert (log.log_start_offset, log.first_offset) == (50, 0)
        log.keeps_trimmed = False
        log.trim(50)
        assert log.first_offset == 50


# ---- the bytes


def batch_of(records: list[Record], base_offset: int, timestamp: int, chain: bytes) -> Batch:
    own = [timestamp if each.timestamp is None else each.timestamp for each in records]
    return build_batch(
        encode_records(records),
        count=len(records),
        base_offset=base_offset,
        timestamp=timestamp,
        max_timestamp=max([timestamp, *own]),
        term=1,
        index=base_offset + 1,
        chain=chain,
    )


values = st.one_of(
    st.none(),
    st.binary(max_size=10),
    st.sampled_from([bytes(PASSED_BYTES_MIN), bytes(MERGED_BYTES), bytes(MERGED_BYTES - 20)]),
)
records_of_a_batch = st.lists(
    st.builds(
        Record,
        values,
        st.none() | st.binary(max_size=4),
        st.just({}) | st.just({"a": "b"}),
        st.none() | st.integers(0, 50),
    ),
    min_size=1,
    max_size=5,
)


@given(
    st.lists(st.tuples(records_of_a_batch, st.integers(0, 50)), min_size=1, max_size=8),
    st.binary(min_size=40, max_size=40),
    st.binary(min_size=40, max_size=40),
)
@settings(max_examples=60)
def test_rewrite_keeps_the_records_selected_by_the_bitmap(
    shapes: list[tuple[list[Record], int]], first: bytes, second: bytes
) -> None:
    """Rewrites twice, because a rewritten segment may be rewritten again."""
    chain, offset, batches = b"c" * 16, 7, list[Batch]()
    for records, timestamp in shapes:
        batches.append(batch_of(records, offset, timestamp, chain))
        chain, offset = batches[-1].digest(), batches[-1].next_offset
    for drawn in (first, second):
        before = [record for batch in batches for record in batch.records()]
        bitmap = bytes(byte & 1 for byte in drawn[: len(before)])
        batches = rewritten(batches, bitmap)
        after = [record for batch in batches for record in batch.records()]
        assert after == [each for each, is_kept in zip(before, bitmap, strict=True) if is_kept]
        due, chain = 7, b"c" * 16
        for batch in batches:
            assert (batch.base_offset, batch.chain) == (due, chain)
            assert parse_batch(batch.data) == batch
            assert batch.max_timestamp >= max([r.timestamp for r in batch.records()], default=0)
            due, chain = batch.next_offset, batch.digest()
        assert due == offset


def rewritten(batches: list[Batch], bitmap: bytes) -> list[Batch]:
    rewriter, at, out = BatchRewriter(batches[0].base_offset, batches[0].chain), 0, list[Batch]()
    for batch in batches:
        out += rewriter.add(batch, bitmap[at : at + batch.count])
        at += batch.count
    return [*out, *rewriter.finish()]


def test_batch_with_inconsistent_record_offsets_is_corrupt() -> None:
    first = batch_of([record(n) for n in range(3)], 0, 5, bytes(16))
    (sparse,) = rewritten([first], b"\0\1\1")
    assert (sparse.count, sparse.span) == (2, 3)
    swapped = build_batch(
        bytes(sparse.body).replace(b"\xc0\xc0\x02", b"\xc0\xc0\x03"),
        count=2,
        span=3,
        base_offset=0,
        timestamp=5,
        max_timestamp=5,
    )
    with pytest.raises(CorruptBatch, match="offset delta 3 after 1 in a span of 3"):
        swapped.records()


def test_bitmap_must_be_binary_and_long_enough() -> None:
    batch = build_batch(b"", count=3, base_offset=0, timestamp=1, max_timestamp=1)
    reader = BitmapReader(compress_bitmap(b"\0\1\1" * 100_000))
    assert {reader(batch) for _ in range(100_000)} == {b"\0\1\1"}
    for wrong in (b"", b"nonsense", compress_bitmap(b"\1\2\1"), compress_bitmap(b"\1")):
        with pytest.raises(WrongBitmap, match=r"invalid bitmap|bitmap (is shorter|contains)"):
            BitmapReader(wrong)(batch)


@pytest.mark.parametrize("bytes_max", [1, 1 << 20])
def test_oversized_segment_is_compacted_in_as_many_merges_as_its_bitmap_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bytes_max: int
) -> None:
    monkeypatch.setattr(planning, "BITMAP_RECORDS_MAX", 10)
    monkeypatch.setattr(planning, "BITMAP_BYTES_MAX", bytes_max)
    with closing(Log.open(str(tmp_path))) as log:
        for number in range(40):
            log.append_records([Record(bytes(30_000), b"%d" % min(number % 7, 1))])
            if number in (2, 35, 38):
                log.roll()
        assert compact(log) == 39
        assert [record.offset for record in log.records()] == [35, 38, 39]
        assert (log.generation_at(3) > 1) == (bytes_max == 1)


def test_keys_of_any_length_are_distinguished() -> None:
    long = bytes(100)
    keys = [long, long + b"\0", bytes(32), bytes(33), bytes(40), b""]
    found = NewestOffsets(0, 100)
    batch = batch_of([Record(b"", key) for key in keys * 2], 0, 1, bytes(16))
    assert found.add(batch)
    assert len(found) == len(keys)
    assert found.bitmap(batch, 0) == b"\0" * len(keys) + b"\1" * len(keys)


# ---- crashes


class Stopped(Exception):
    """Simulates the death of the process."""


class CountingFiles(OsFileSystem):
    """Counts the operations that change the disk, and stops before a given one."""

    def __init__(self, steps_max: int) -> None:
        self.steps_left = steps_max

    def step(self) -> None:
        if self.steps_left == 0:
            raise Stopped
        self.steps_left -= 1

    def open(self, path: str, *, create: bool = False):  # type: ignore[no-untyped-def]
        if create:
            self.step()
        return CountingFile(self, super().open(path, create=create))

    def rename(self, source: str, target: str) -> None:
        self.step()
        super().rename(source, target)

    def remove(self, path: str) -> None:
        self.step()
        super().remove(path)

    def sync_folder(self, path: str) -> None:
        self.step()
        super().sync_folder(path)


class CountingFile:
    def __init__(self, files: CountingFiles, file) -> None:  # type: ignore[no-untyped-def]
        self._files, self._file = files, file
        self.size, self.read_at, self.map, self.close = (
            file.size,
            file.read_at,
            file.map,
            file.close,
        )

    def write_at(self, position: int, buffers: list[Buffer]) -> None:
        data = b"".join(buffers)
        self._stepped(lambda: self._file.write_at(position, [data[: len(data) // 2]]))
        self._stepped(lambda: self._file.write_at(position, [data]))

    def truncate(self, size: int) -> None:
        self._stepped(lambda: self._file.truncate(size))

    def sync(self) -> None:
        self._stepped(self._file.sync)

    def _stepped(self, change: Callable[[], None]) -> None:
        self._files.step()
        change()


@pytest.mark.parametrize("is_known_durable", [True, False])
def test_interrupted_compaction_leaves_the_old_or_the_new_segments(
    tmp_path: Path, is_known_durable: bool
) -> None:
    steps, ended = 0, False
    outcomes = set()
    while not ended:
        folder = str(tmp_path / f"log {steps}")
        with Log.open(folder, CONFIG, vouched=LogState() if is_known_durable else None) as log:
            fill(log, [n % 5 for n in range(40)], rolls_each=3)
            state = log.sync()
            before = list(log.records())
        files = CountingFiles(10**9)
        with Log.open(
            folder, CONFIG, files=files, vouched=state if is_known_durable else None
        ) as log:
            files.steps_left = steps
            try:
                compact(log)
                if is_known_durable:
                    state = log.sync()
                log.remove_trimmed()
                ended = True
            except Stopped:
                pass
            files.steps_left = 10**9
        with Log.open(folder, CONFIG, vouched=state if is_known_durable else None) as log:
            left = list(log.records())
            assert left in (before, newest(before, 36))
            outcomes.add(len(left))
            verify_all(log)
            log.append_records([record(1)], timestamp=9999)
            compact(log)
            assert newest(list(log.records()), 36) == list(log.records())
        steps += 1
    assert len(outcomes) == 2
    assert steps > 15


def test_pass_ends_at_a_trimmed_reference_that_is_still_in_the_files(tmp_path: Path) -> None:
    """A node plans passes by its state, from which a trim removes a reference at once."""
    stamps = {"base_offset": 0, "timestamp": 1, "max_timestamp": 1}
    reference = build_batch(reference_body(7, 0), count=0, span=3, codec=CODEC_REFERENCE, **stamps)
    with closing(Log.open(str(tmp_path), CONFIG)) as log:
        log.append([reference])
        log.roll()
        log.append_records([record(1), record(1)], timestamp=2)
        log.roll()
        limits = {"tombstones_below": 0, "keys_max": 9, "segment_bytes_max": 2000}
        planner = Planner(log, cleaned_until=0, end_offset=5, **limits)
        with pytest.raises(OffsetOutOfRange):
            planner.scan(1 << 20)
