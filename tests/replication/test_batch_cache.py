"""The batch cache: look-ups, and eviction when it is full."""

from __future__ import annotations

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.replication.state.batch_cache import OBJECTS_BYTES, BatchCache
from cute_logger.storage.batches.batch import Batch, build_batch, parse_batch
from cute_logger.storage.batches.record import Record, encode_records

STREAM = 7


def make(base_offset: int, count: int = 1, value_bytes: int = 100) -> Batch:
    return build_batch(
        encode_records([Record(bytes(value_bytes))] * count),
        count=count,
        base_offset=base_offset,
        timestamp=0,
        max_timestamp=0,
    )


SIZE = make(0).size
TAKEN = SIZE + OBJECTS_BYTES
READ = TAKEN + OBJECTS_BYTES
"""The cache space that a batch takes if it was read from a file by itself."""


def offsets(batches: list[Batch] | None) -> list[int] | None:
    return None if batches is None else [batch.base_offset for batch in batches]


def test_cached_reads_span_consecutive_file_reads():
    recent = BatchCache(100 * READ)
    recent.add_from_file(STREAM, [make(0), make(1)], recent.swaps)
    recent.add_from_file(STREAM, [make(2), make(3)], recent.swaps)
    assert offsets(recent.read(STREAM, 1, 2 * SIZE)) == [1, 2]
    assert offsets(recent.read(STREAM, 0, 4 * SIZE)) == [0, 1, 2, 3]
    assert recent.read(STREAM + 1, 0, SIZE) is None


def test_short_cached_remainder_falls_back_to_the_file():
    recent = BatchCache(100 * READ)
    recent.add_from_file(STREAM, [make(0), make(1)], recent.swaps)
    assert recent.read(STREAM, 1, 10 * SIZE) is None
    assert offsets(recent.read(STREAM, 1, SIZE)) == [1]


def test_cached_read_is_extended_with_the_newest_batches_up_to_its_limit():
    recent = BatchCache(100 * READ)
    read = [make(0), make(1)]
    assert recent.extend_with_newest(STREAM, read, 100 * SIZE) == read
    recent.add(STREAM, make(2))
    recent.add(STREAM, make(3))
    assert offsets(recent.extend_with_newest(STREAM, read, 100 * SIZE)) == [0, 1, 2, 3]
    assert offsets(recent.extend_with_newest(STREAM, read, 3 * SIZE)) == [0, 1, 2]
    assert offsets(recent.extend_with_newest(STREAM, read, 2 * SIZE)) == [0, 1]
    assert offsets(recent.extend_with_newest(STREAM, read[:1], 100 * SIZE)) == [0]
    recent.add_from_file(STREAM, read, recent.swaps)
    assert offsets(recent.read(STREAM, 1, 100 * SIZE)) == [1, 2, 3]


def test_a_batch_is_found_by_any_of_its_offsets():
    recent = BatchCache(100 * READ)
    recent.add_from_file(STREAM, [make(10, count=5)], recent.swaps)
    assert offsets(recent.read(STREAM, 14, 1)) == [10]
    assert recent.read(STREAM, 15, 1) is None
    assert recent.read(STREAM, 9, 1) is None


def test_least_recently_used_batch_is_evicted_first():
    recent = BatchCache(16 * READ)
    for base_offset in range(16):
        recent.add_from_file(STREAM, [make(base_offset)], recent.swaps)
    assert offsets(recent.read(STREAM, 0, 1)) == [0]
    recent.add_from_file(STREAM, [make(20)], recent.swaps)
    assert recent.read(STREAM, 1, 1) is None
    assert offsets(recent.read(STREAM, 0, 1)) == [0]


@pytest.mark.real
@pytest.mark.parametrize("value_bytes", [20, 1000])
def test_full_cache_uses_its_memory_budget(value_bytes: int):
    room = 1 << 20
    tracemalloc.start()
    try:
        recent = BatchCache(room)
        for base_offset in range(1000, 4000):
            recent.add(STREAM, parse_batch(bytes(make(base_offset, 1, value_bytes).data)))
            recent.mark_written(STREAM, base_offset + 1)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.8 * room < taken < 1.2 * room


def test_new_batches_shrink_the_read_cache_to_half():
    recent = BatchCache(16 * READ)
    for base_offset in range(16):
        recent.add_from_file(STREAM, [make(base_offset)], recent.swaps)
    for base_offset in range(100, 116):
        recent.add(STREAM, make(base_offset))
        recent.mark_written(STREAM, base_offset + 1)
    assert [recent.read(STREAM, offset, 1) is not None for offset in (0, 7, 8, 15)] == [
        False,
        False,
        True,
        True,
    ]
    oldest = 116 - 8 * READ // TAKEN
    found = [recent.read(STREAM, offset, 1) is not None for offset in (oldest - 1, oldest, 115)]
    assert found == [False, True, True]


def test_unwritten_batches_are_never_evicted():
    recent = BatchCache(4 * TAKEN)
    for base_offset in range(10):
        recent.add(STREAM, make(base_offset))
        recent.add_from_file(STREAM + 1, [make(base_offset)], recent.swaps)
    assert offsets(recent.read(STREAM, 0, 100 * SIZE)) == list(range(10))
    assert recent.size_bytes == 10 * TAKEN


def test_one_large_read_does_not_push_out_the_rest():
    recent = BatchCache(16 * READ)
    recent.add_from_file(STREAM, [make(0)], recent.swaps)
    recent.add_from_file(STREAM, [make(base_offset) for base_offset in range(1, 9)], recent.swaps)
    assert recent.size_bytes == READ


def test_a_deleted_stream_leaves_nothing():
    recent = BatchCache(16 * READ)
    recent.add_from_file(STREAM, [make(0)], recent.swaps)
    recent.forget_stream(STREAM)
    assert recent.size_bytes == 0
    assert recent.read(STREAM, 0, 1) is None


def test_hits_and_misses_are_counted():
    recent = BatchCache(16 * READ)
    recent.read(STREAM, 0, 1)
    recent.add_from_file(STREAM, [make(0)], recent.swaps)
    recent.read(STREAM, 0, 1)
    recent.add(STREAM, make(5))
    recent.read(STREAM, 5, 1)
    assert (recent.hits, recent.misses) == (2, 1)


steps = st.lists(
    st.tuples(st.booleans(), st.integers(0, 60), st.integers(1, 6), st.integers(1, 10)),
    max_size=40,
)


@given(steps)
def test_cache_returns_the_same_as_the_file_or_misses(steps: list[tuple[bool, int, int, int]]):
    log = [make(base_offset, count=3) for base_offset in range(0, 200, 3)]
    room_for_all = 12 * (log[0].size + OBJECTS_BYTES)
    recent = BatchCache(room_for_all)
    written = 0
    for appends, offset, count, room in steps:
        if appends and written < len(log):
            recent.add(STREAM, log[written])
            written += 1
            recent.mark_written(STREAM, log[written - 1].next_offset)
        if offset >= 3 * written:
            continue  # nobody reads at the high watermark
        first = offset // 3
        room_bytes = room * log[0].size
        found = recent.read(STREAM, offset, room_bytes)
        if found is not None:
            assert found == log[first : first + len(found)]
            assert len(found) <= room
        elif first + count <= written:
            recent.add_from_file(STREAM, log[first : first + count], recent.swaps)
        assert recent.size_bytes <= room_for_all


def test_batches_replaced_by_compaction_are_read_from_the_file():
    recent = BatchCache(100 * READ)
    recent.add_from_file(STREAM, [make(0)], recent.swaps)
    for base_offset in range(1, 9):
        recent.add(STREAM, make(base_offset))
    recent.add(STREAM + 1, make(2))
    recent.mark_written(STREAM, 9)
    recent.forget_replaced(STREAM, 4)
    for offset in range(4):
        assert recent.read(STREAM, offset, SIZE) is None
    assert offsets(recent.read(STREAM, 4, 100 * SIZE)) == [4, 5, 6, 7, 8]
    assert offsets(recent.read(STREAM + 1, 2, SIZE)) == [2]


def test_batches_read_before_a_swap_are_not_cached_after_it():
    recent = BatchCache(100 * READ)
    swaps = recent.swaps
    recent.forget_replaced(STREAM, 4)
    recent.add_from_file(STREAM, [make(0)], swaps)
    assert recent.read(STREAM, 0, 1) is None


def test_replaced_batches_can_be_evicted_too():
    recent = BatchCache(10 * TAKEN)
    for base_offset in range(10):
        recent.add(STREAM, make(base_offset))
    recent.mark_written(STREAM, 10)
    recent.forget_replaced(STREAM, 6)
    for base_offset in range(10, 18):
        recent.add(STREAM, make(base_offset))
    assert recent.size_bytes <= 10 * TAKEN
    assert offsets(recent.read(STREAM, 10, 100 * SIZE)) == list(range(10, 18))
    recent.mark_written(STREAM, 18)
    recent.forget_replaced(STREAM, 18)
    recent.add(STREAM, make(18))
    assert offsets(recent.read(STREAM, 18, 1)) == [18]
