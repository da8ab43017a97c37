"""Compaction removes records from Kafka batches, and leaves the other records as they were sent."""

from __future__ import annotations

import random

import pytest
from kafka.record.default_records import DefaultRecordBatch

from cute_logger.storage.batches.batch import CHAIN_START, Batch, build_batch
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.kafka import KAFKA_HEADER_SIZE, parse_kafka_batch, records_in
from cute_logger.storage.batches.kafka_batch import kafka_parts
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.compaction import kafka_batches
from cute_logger.storage.compaction.batch_rewriter import BatchRewriter
from cute_logger.storage.compaction.bitmap import WrongBitmap
from support.kafka_batches import PACKED, SOME, forged, kafka_batch

pytestmark = pytest.mark.slow

Seen = tuple[int, int, bytes | None, bytes | None, list[tuple[str, bytes | None]]]


def kafkas(data: bytes, base_offset: int) -> Batch:
    count = parse_kafka_batch(data).count
    return build_batch(
        data, codec=CODEC_KAFKA, count=count, base_offset=base_offset, timestamp=9, max_timestamp=9
    )


def ours(base_offset: int, count: int) -> Batch:
    body = encode_records([Record(b"v", b"k")] * count)
    return build_batch(body, count=count, base_offset=base_offset, timestamp=9, max_timestamp=9)


def rewritten(*batches: tuple[Batch, bytes]) -> list[Batch]:
    rewriter = BatchRewriter(batches[0][0].base_offset, CHAIN_START)
    made = [out for batch, bitmap in batches for out in rewriter.add(batch, bitmap)]
    made += rewriter.finish()
    ends = [each.next_offset for each in made]
    assert [each.base_offset for each in made] == [batches[0][0].base_offset, *ends[:-1]]
    assert ends[-1] == batches[-1][0].next_offset
    return made


def seen(batches: list[Batch]) -> list[Seen]:
    """Return the records as a Kafka client reads them."""
    found: list[Seen] = []
    for batch in batches:
        read = DefaultRecordBatch(b"".join(kafka_parts(batch)))
        assert read.validate_crc()
        assert read.base_offset + read.last_offset_delta + 1 == batch.next_offset
        found += [
            (each.offset, each.timestamp, each.key, each.value, each.headers) for each in read
        ]
    return found


@pytest.mark.parametrize("compression", [0, *PACKED])
def test_kept_records_are_unchanged(compression: int) -> None:
    data = kafka_batch(SOME, producer=(7, 0, 3))
    if compression:
        packed = PACKED[compression](data[KAFKA_HEADER_SIZE:])
        data = forged(data, records=packed, attributes=compression)
    (made,) = rewritten((kafkas(data, 5), b"\0\0\1"))
    assert (made.codec, made.count, made.span) == (CODEC_KAFKA, 1, 3)
    timestamp, key, value, headers = SOME[2]
    assert [(each.offset, each.key) for each in made.records()] == [(7, key)]
    if compression in (0, 1):
        assert seen([made]) == [(7, timestamp, key, value, headers)]


def test_batch_too_large_when_recompressed_is_stored_uncompressed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    value = random.Random(0).randbytes(1000)
    data = kafka_batch([(1, b"a", b"", []), (1, b"b", value, [])])
    monkeypatch.setattr(kafka_batches, "BODY_BYTES_MAX", len(data))
    data = forged(data, records=PACKED[1](data[KAFKA_HEADER_SIZE:]), attributes=1)
    (made,) = rewritten((kafkas(data, 0), b"\0\1"))
    assert len(made.body) <= kafka_batches.BODY_BYTES_MAX
    assert seen([made]) == [(1, 1, b"b", value, [])]


def test_a_stored_batch_may_unpack_to_the_whole_limit() -> None:
    """Released builds have stored such batches, of 4 MiB at most."""
    data = kafka_batch([(1, b"a", bytes(1000), [])])
    plain = data[KAFKA_HEADER_SIZE:]
    batch = parse_kafka_batch(forged(data, records=PACKED[1](plain), attributes=1))
    assert records_in(batch, len(plain)) == [plain]
    assert records_in(batch, len(plain) - 1) is None


def test_offset_gap_is_assigned_to_the_following_batch() -> None:
    data = kafka_batch()
    made = rewritten(
        (ours(0, 2), b"\1\0"),
        (kafkas(data, 2), b"\0\0\0"),
        (kafkas(data, 5), b"\1\1\1"),
        (kafkas(data, 8), b"\0\0\0"),
        (kafkas(data, 11), b"\1\0\1"),
        (ours(14, 1), b"\1"),
        (kafkas(data, 15), b"\0\0\0"),
    )
    offsets = [0, 5, 6, 7, 11, 13, 14]
    assert [each.offset for batch in made for each in batch.records()] == offsets
    assert [each[0] for each in seen(made)] == offsets
    assert [each.codec for each in made] == [0, CODEC_KAFKA, CODEC_KAFKA, 0]
    again = rewritten(*((each, b"\1" * each.count) for each in made))
    assert seen(again) == seen(made)


def test_undecodable_batch_is_never_partly_kept() -> None:
    with pytest.raises(WrongBitmap):
        rewritten((kafkas(forged(kafka_batch(), records=b"nonsense" * 3), 0), b"\1\0\1"))


@pytest.mark.parametrize("compression", [0, *PACKED])
@pytest.mark.parametrize("bitmap", [b"\1" * 40, b"\0\0\1\0\1\1\1\0" * 5], ids=["dense", "holes"])
def test_picked_records_match_a_full_read(compression: int, bitmap: bytes) -> None:
    data = kafka_batch([*SOME * 13, (5, b"long", b"v" * 20_000, [])])
    if compression:
        records = PACKED[compression](data[KAFKA_HEADER_SIZE:])
        data = forged(data, records=records, attributes=compression)
    (batch,) = rewritten((kafkas(data, 40), bitmap))
    assert batch.codec == CODEC_KAFKA
    for first in range(38, 82):
        offsets = (first + 9, first)
        wanted = [each for offset in offsets for each in batch.records() if each.offset == offset]
        assert batch.records_at(offsets, is_decodable=True) == wanted


@pytest.mark.parametrize("records", [b"\x7f" * 200, b"\xff" * 200, b"\x7e" * 200, bytes(200)])
def test_picking_from_an_undecodable_batch_gives_placeholders(records: bytes) -> None:
    batch = kafkas(forged(kafka_batch([SOME[0]] * 20), records=records), 0)
    assert batch.records_at([19], is_decodable=True) == batch.records()[19:]
