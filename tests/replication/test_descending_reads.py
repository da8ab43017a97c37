"""A descending read returns the reverse of an ascending read."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.replication.streams.search.reverse_reader import ReverseReader
from cute_logger.storage import Batch, Record, build_batch, encode_records

pytestmark = pytest.mark.slow


class Log:
    """Batches with gaps between them, read as a replica reads them."""

    def __init__(self, batches: list[tuple[int, int, int]]) -> None:
        """Build the log from tuples of (records compacted away before it,
        record count, record size)."""
        self.batches: list[Batch] = []
        self.reads = 0
        offset = 0
        for gap, count, size in batches:
            body = encode_records([Record(bytes(size))] * count)
            batch = build_batch(
                body, count=count, base_offset=offset + gap, timestamp=0, max_timestamp=0
            )
            self.batches.append(batch)
            offset = batch.next_offset
        self.end = offset

    async def read(self, offset: int, bytes_max: int) -> Sequence[Batch]:
        assert 0 <= offset < self.end
        self.reads += 1
        ends = [batch.next_offset for batch in self.batches]
        found = self.batches[bisect_right(ends, offset) :]
        size, count = 0, 0
        for batch in found:
            size += batch.size
            if count and size > bytes_max:
                break
            count += 1
        return found[:count]


sizes = st.sampled_from([0, 10, 100, 5_000])
batches = st.lists(st.tuples(st.sampled_from([0, 0, 0, 1, 50]), st.integers(1, 9), sizes))


@given(batches, st.data())
async def test_each_batch_is_read_once_the_newest_first(
    batches: list[tuple[int, int, int]], data: st.DataObject
) -> None:
    log = Log(batches)
    top = data.draw(st.integers(0, log.end))
    low = data.draw(st.integers(0, top))
    bytes_max = data.draw(st.sampled_from([1, 1_000, 10_000]))
    record_bytes = data.draw(st.sampled_from([1, 100, 10_000]))
    descent, found = ReverseReader(log.read, top, record_bytes), []
    while below := await descent.next(low, bytes_max):
        found += below
        assert descent.at <= below[-1].base_offset
    assert descent.at <= low
    wanted = [each for each in log.batches if each.base_offset < top and each.next_offset > low]
    assert found == (wanted[::-1] if low < top else [])


async def test_long_descending_read_takes_few_reads() -> None:
    small = [(0, 1, 100)] * 3_000
    for batches, reads_max in ((small, 15), ([*small, (0, 1, 100_000), *small], 40)):
        log = Log(batches)
        descent = ReverseReader(log.read, log.end, 205)
        while await descent.next(0, 64 * 1024):
            pass
        assert log.reads < reads_max


async def test_no_more_records_are_read_than_requested() -> None:
    log = Log([(0, 1, 10)] * 100)
    descent = ReverseReader(log.read, log.end, 205)
    await descent.next(0, 1 << 20, 5)
    assert len(await descent.next(0, 1 << 20, 5)) == 5
