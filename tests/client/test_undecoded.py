"""Batches that are decoded in pieces, and the budget that partitions share for that."""

from __future__ import annotations

import asyncio
import struct

import msgspec
import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.client import Record
from cute_logger.client.models.streams import StoredPage
from cute_logger.client.protocol.batches import (
    Cut,
    PackedBody,
    RecordRow,
    decode_batches,
    pack_rows,
)
from cute_logger.client.protocol.undecoded import SPLITS_MAX, UndecodedBatches
from cute_logger.client.protocol.wire import MalformedResponse
from cute_logger.client.read_budget import PageDecoder, ReadBudget
from cute_logger.client.record_memory import memory_of
from cute_logger.common.units import KiB, MiB


def stored(packed: PackedBody, base: int, span: int) -> bytes:
    batch = bytearray(packed.with_stamp())
    struct.pack_into("<IQ", batch, 16, span, base)
    struct.pack_into("<I", batch, 0, crc32c(batch[4:]))
    return bytes(batch)


def dense(rows: list[RecordRow], base: int = 0) -> bytes:
    return stored(pack_rows(rows, "zstd"), base, len(rows))


def page_of(rows: list[RecordRow]) -> StoredPage:
    return StoredPage("s", UndecodedBatches(dense(rows), 0, len(rows)), 0, len(rows), 1, 1, 0, "id")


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
        records, _ = undecoded.decode_records(memory_max, must_fit=False)
        assert undecoded.offset > offset
        assert all(offset <= record.offset < undecoded.offset for record in records)
        found += records
    assert found == decode_batches(data, Cut(start, end, None, 1 << 30))[0]
    assert undecoded.offset == end


@pytest.mark.parametrize("headers", [None, {"a": "b"}, dict.fromkeys("abcdefghij", "")])
def test_piece_of_tiny_records_keeps_its_limit(headers) -> None:
    undecoded = page_of([RecordRow(None, b"1", headers)] * 10_000).batches
    while not undecoded.is_done:
        records, _ = undecoded.decode_records(100 * KiB, must_fit=True)
        assert 0 < memory_of(records) <= 100 * KiB


def test_whole_batches_are_never_split() -> None:
    tiny = [RecordRow(None, b"1")] * 1000
    undecoded = UndecodedBatches(b"".join(dense(tiny, 1000 * n) for n in range(5)), 0, 5000)
    assert [len(undecoded.decode_batches(size)[0]) for size in (1, 500_000, MiB)] == [
        1000,
        2000,
        2000,
    ]


def test_large_batch_is_decompressed_a_limited_number_of_times() -> None:
    undecoded = page_of([RecordRow(None, b"x" * 10_000)] * 1000).batches
    assert undecoded.decode_records(20 * KiB, must_fit=True) == ([], 0)
    pieces = 0
    while not undecoded.is_done:
        undecoded.decode_records(20 * KiB, must_fit=False)
        pieces += 1
    assert SPLITS_MAX <= pieces <= SPLITS_MAX + 1


def test_damage_in_a_later_batch_is_found_before_any_is_decoded() -> None:
    data = dense([RecordRow(None, b"a")]) + dense([RecordRow(None, b"b")], 1)
    with pytest.raises(MalformedResponse, match="checksum"):
        UndecodedBatches(data[:-1] + b"?", 0, 2).verify()


async def test_large_records_wait_in_order_and_hold_up_no_small_one() -> None:
    budget = ReadBudget(MiB)
    *large, small = decoders = [budget.add_partition() for _ in range(4)]
    for decoder in decoders:
        decoder.begin(page_of([RecordRow(None, b"x" * (10 if decoder is small else MiB))] * 2))
    waiting: dict[asyncio.Task, PageDecoder] = {}
    for decoder in large:
        waiting[asyncio.create_task(decoder.next_page())] = decoder
    served = []
    while waiting:
        (done,), _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        decoder = waiting.pop(done)
        served.append(large.index(decoder))
        if len(served) == 1:
            assert len((await small.next_page()).records) == 2
        decoder.release()
        if decoder.has_rest_at(1):
            waiting[asyncio.create_task(decoder.next_page())] = decoder
    assert served == [0, 1, 2, 0, 1, 2]


async def test_records_from_history_count_after_an_empty_page_of_the_nodes() -> None:
    budget = ReadBudget(MiB)
    decoder = budget.add_partition()
    decoder.begin(StoredPage("s", UndecodedBatches(b"", 0, 0), 0, 0, 1, 1, 0, "id"))
    assert (await decoder.next_page()).records == []
    decoder.count([Record(bytes(2 * MiB))])
    waiting = asyncio.create_task(budget.wait_for_spare())
    assert not (await asyncio.wait([waiting], timeout=0.01))[0]
    decoder.release()
    await waiting


async def test_no_page_is_requested_while_too_many_are_undecoded() -> None:
    budget = ReadBudget(16)
    first, second = budget.add_partition(), budget.add_partition()
    async with first.turn():
        first.begin(page_of([RecordRow(None, b"x")]))
    turn = second.turn()
    entering = asyncio.create_task(turn.__aenter__())
    assert not (await asyncio.wait([entering], timeout=0.01))[0]
    first.drop_rest()
    await entering
    await turn.__aexit__(None, None, None)


async def test_turns_are_smaller_only_while_many_partitions_are_busy() -> None:
    budget = ReadBudget(32 * MiB)
    decoders = [budget.add_partition() for _ in range(1000)]
    assert budget.turn_records == 10_000
    for decoder in decoders[:100]:
        async with decoder.turn():
            decoder.begin(page_of([RecordRow(None, b"x")]))
    assert (budget.turn_records, budget.has_credit_for_busy) == (500, False)
    for decoder in decoders[1:]:
        decoder.drop_rest()
    assert (budget.turn_records, budget.has_credit_for_busy) == (10_000, True)
