"""Kafka batches are stored unchanged, readable by all clients, and returned as they were sent."""

from __future__ import annotations

import gzip
import struct

import cramjam
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kafka.record.default_records import DefaultRecordBatch

from cute_logger.common.headers import to_mapping, to_stored
from cute_logger.storage.batches.batch import BODY_BYTES_MAX, Batch, build_batch, parse_batch
from cute_logger.storage.batches.codec import CODEC_KAFKA, decompress
from cute_logger.storage.batches.kafka import (
    KAFKA_HEADER_SIZE,
    KAFKA_RECORDS_MAX,
    UNREADABLE,
    BadKafkaBatch,
    parse_kafka_batch,
)
from cute_logger.storage.batches.kafka_batch import kafka_parts
from cute_logger.storage.batches.record import (
    Record,
    StoredRecord,
    decode_rows,
    encode_records,
    encode_sparse_rows,
)
from support.kafka_batches import PACKED, SOME, forged, kafka_batch


def kept(data: bytes, base_offset: int = 40) -> Batch:
    """Return the Kafka batch as the log stores it."""
    count = parse_kafka_batch(data).count
    batch = build_batch(
        data,
        codec=CODEC_KAFKA,
        count=count,
        base_offset=base_offset,
        timestamp=9,
        max_timestamp=9,
        term=3,
    )
    return parse_batch(batch.data)


def read_by_kafka(batch: Batch) -> list[tuple[int, int, bytes | None, bytes | None, list[object]]]:
    raw = b"".join(kafka_parts(batch))
    read = DefaultRecordBatch(raw)
    assert read.validate_crc()
    assert (read.base_offset, read.leader_epoch) == (batch.base_offset, batch.term)
    assert read.base_offset + read.last_offset_delta + 1 == batch.next_offset
    return [(each.offset, each.timestamp, each.key, each.value, each.headers) for each in read]


def test_a_header_is_read() -> None:
    batch = parse_kafka_batch(kafka_batch(producer=(7, 1, 12)))
    assert (batch.count, batch.last_offset_delta) == (3, 2)
    assert (batch.producer_id, batch.producer_epoch, batch.base_sequence) == (7, 1, 12)
    assert (batch.base_timestamp, batch.max_timestamp) == (SOME[0][0], SOME[1][0])


@pytest.mark.parametrize("compression", [0, *PACKED])
def test_kafka_records_are_read_like_native_ones(compression: int) -> None:
    data = kafka_batch()
    if compression:
        records = PACKED[compression](data[KAFKA_HEADER_SIZE:])
        data = forged(data, records=records, attributes=compression)
    batch = kept(data)
    wanted = [
        StoredRecord(40, 1_700_000_000_000, b"k", b"apples", {}),
        StoredRecord(41, 1_700_000_000_300, None, b"pears" * 50, to_stored(to_mapping(SOME[1][3]))),
        StoredRecord(42, 1_699_999_999_000, b"k", None, to_stored(to_mapping(SOME[2][3]))),
    ]
    assert batch.records() == wanted
    assert batch.records_at([41]) == list(batch.records_from(41, few=True))[:1] == wanted[1:2]


def test_java_cuts_snappy_into_blocks() -> None:
    data = kafka_batch()
    plain = data[KAFKA_HEADER_SIZE:]
    blocks = [bytes(cramjam.snappy.compress_raw(part)) for part in (plain[:50], plain[50:])]
    cut = b"".join(struct.pack(">i", len(block)) + block for block in blocks)
    head = b"\x82SNAPPY\0" + struct.pack(">ii", 1, 1)
    batch = kept(forged(data, records=head + cut, attributes=2))
    assert batch.records() == kept(data).records()


def test_kafka_readers_get_the_original_batch() -> None:
    data = kafka_batch()
    place, rest = kafka_parts(kept(data))
    assert place == struct.pack(">qii", 40, len(data) - 12, 3)
    assert rest == data[16:]


@given(
    st.lists(
        st.tuples(
            st.one_of(st.none(), st.integers(0, 2**42)),
            st.one_of(st.none(), st.binary(max_size=90)),
            st.one_of(st.none(), st.binary(max_size=90)),
            st.dictionaries(st.text(max_size=3), st.text(max_size=3), max_size=3),
            st.integers(0, 200),
        ),
        max_size=5,
        unique_by=lambda row: row[4],
    )
)
def test_native_records_are_converted_to_a_kafka_batch(
    rows: list[tuple[int | None, bytes | None, bytes | None, dict[str, str], int]],
) -> None:
    rows.sort(key=lambda row: row[4])
    body = encode_sparse_rows(
        [(key, value, headers, timestamp, delta) for timestamp, key, value, headers, delta in rows]
    )
    batch = build_batch(
        body, count=len(rows), span=201, base_offset=7, timestamp=5, max_timestamp=5, term=2
    )
    assert read_by_kafka(batch) == [
        (
            7 + delta,
            5 if timestamp is None else timestamp,
            key,
            value,
            [(name, text.encode()) for name, text in headers.items()],
        )
        for timestamp, key, value, headers, delta in rows
    ]


def test_dense_native_batch_is_converted_for_kafka() -> None:
    body = encode_records([Record(b"a"), Record(None, b"k", {"h": "x"}, 4)])
    batch = build_batch(body, count=2, base_offset=1, timestamp=9, max_timestamp=9)
    assert read_by_kafka(batch) == [(1, 9, None, b"a", []), (2, 4, b"k", None, [("h", b"x")])]


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", 2),
        (kafka_batch()[:50], 2),
        (kafka_batch()[:-1], 87),
        (kafka_batch() + kafka_batch(), 87),
        (kafka_batch()[:-1] + b"!", 2),
        (kafka_batch()[:16] + b"\1" + kafka_batch()[17:], 43),
        (forged(kafka_batch(), attributes=5), 76),
        (forged(kafka_batch(), attributes=8), 32),
        (forged(kafka_batch(), attributes=32), 87),
        (forged(kafka_batch(), count=2), 87),
        (forged(kafka_batch(), count=0, last_offset_delta=-1), 87),
        (forged(kafka_batch(), records=bytes(20)), 87),
        (forged(kafka_batch(), count=10**9, last_offset_delta=10**9 - 1), 10),
    ],
)
def test_malformed_batch_is_refused_with_a_kafka_error(data: bytes, code: int) -> None:
    with pytest.raises(BadKafkaBatch) as refused:
        parse_kafka_batch(data)
    assert refused.value.code == code


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (forged(kafka_batch(), records=b"nonsense" * 3), "records"),
        (forged(kafka_batch(), records=kafka_batch()[KAFKA_HEADER_SIZE:] + b"!"), "records"),
        (forged(kafka_batch(), records=b"\xff" * 90), "records"),
        (forged(kafka_batch(), attributes=1), "gzip"),
        (forged(kafka_batch(), attributes=2), "snappy"),
        (forged(kafka_batch(), attributes=3), "lz4"),
        (forged(kafka_batch(), attributes=4), "zstd"),
        (forged(kafka_batch(), records=gzip.compress(bytes(99 << 20)), attributes=1), "too large"),
    ],
)
def test_garbage_with_a_valid_checksum_reads_as_placeholders(data: bytes, reason: str) -> None:
    batch = kept(data)
    assert [(each.offset, each.key, each.value, each.headers) for each in batch.records()] == [
        (offset, None, None, {UNREADABLE: reason}) for offset in (40, 41, 42)
    ]
    assert b"".join(kafka_parts(batch))[16:] == data[16:]


def test_maximum_placeholder_count_fits_the_body_limit() -> None:
    count = KAFKA_RECORDS_MAX
    data = forged(kafka_batch(), attributes=1, count=count, last_offset_delta=count - 1)
    unpacked = decompress(CODEC_KAFKA, data, BODY_BYTES_MAX)
    assert len(unpacked) <= BODY_BYTES_MAX
    assert len(decode_rows(unpacked)) == count
