"""Batches that are decoded in pieces."""

from __future__ import annotations

import struct

import msgspec
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.client.protocol.batches import (
    Cut,
    PackedBody,
    RecordRow,
    decode_batches,
    pack_rows,
)
from cute_logger.client.protocol.undecoded import UndecodedBatches
from cute_logger.common.units import MiB


def stored(packed: PackedBody, base: int, span: int) -> bytes:
    batch = bytearray(packed.with_stamp())
    struct.pack_into("<IQ", batch, 16, span, base)
    struct.pack_into("<I", batch, 0, crc32c(batch[4:]))
    return bytes(batch)


def dense(rows: list[RecordRow], base: int = 0) -> bytes:
    return stored(pack_rows(rows, "zstd"), base, len(rows))


rows = st.builds(
    RecordRow,
    st.none(),
    st.sampled_from([None, b"", b"x" * 40, b"y" * 3000]),
    st.sampled_from([None, {"a": "b"}, dict.fromkeys("abcdefghij", "")]),
)


@given(
    st.lists(st.lists(st.none() | rows, min_size=1, max_size=30), min_size=1, max_size=4),
    st.integers(0, 20),
    st.integers(0, 20),
    st.integers(0, 20_000),
)
def test_pieces_have_the_records_of_the_whole(batches, skipped, cut_off, memory_max) -> None:
    """None stands for a record that compaction has removed."""
    data, end = b"", 0
    for batch in batches:
        if None in batch:
            left = [(*msgspec.structs.astuple(row), at) for at, row in enumerate(batch) if row]
            data += stored(
                PackedBody(msgspec.msgpack.encode(left), 0, len(left), 0), end, len(batch)
            )
        else:
            data += dense(batch, end)
        end += len(batch)
    start = min(skipped, end)
    end = max(start, end - cut_off)
    undecoded, found = UndecodedBatches(data, start, end), []
    while not undecoded.is_done:
        offset = undecoded.offset
        records = undecoded.decode(memory_max)
        assert undecoded.offset > offset
        assert all(offset <= record.offset < undecoded.offset for record in records)
        found += records
    assert found == decode_batches(data, Cut(start, end, None, 1 << 30))[0]
    assert undecoded.offset == end


def test_whole_batches_are_never_split() -> None:
    tiny = [RecordRow(None, b"1")] * 1000
    undecoded = UndecodedBatches(b"".join(dense(tiny, 1000 * n) for n in range(5)), 0, 5000)
    assert [len(undecoded.decode(size)) for size in (1, 500_000, MiB)] == [
        1000,
        2000,
        2000,
    ]
