"""Valid and invalid Kafka record batches, as clients send them."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Callable, Sequence

import cramjam
import lz4.frame
from crc32c import crc32c
from kafka.record.default_records import DefaultRecordBatchBuilder

from cute_logger.storage.batches.compression import zstd
from cute_logger.storage.batches.kafka import KAFKA_HEADER_SIZE

Given = tuple[int | None, bytes | None, bytes | None, list[tuple[str, bytes | None]]]
"""A record: timestamp, key, value, headers."""
SOME: Sequence[Given] = [
    (1_700_000_000_000, b"k", b"apples", []),
    (1_700_000_000_300, None, b"pears" * 50, [("a", b"x"), ("b", None)]),
    (1_699_999_999_000, b"k", None, [("a", b"\xff\0")]),
]
PACKED: dict[int, Callable[[bytes], bytes]] = {
    1: gzip.compress,
    2: lambda plain: bytes(cramjam.snappy.compress_raw(plain)),
    3: lz4.frame.compress,
    4: lambda plain: zstd().compress(plain),
}


def kafka_batch(
    records: Sequence[Given] = SOME,
    producer: tuple[int, int, int] = (-1, -1, -1),
    *,
    is_transactional: bool = False,
) -> bytes:
    """Return a batch as a Kafka client builds it; `producer` is an id, epoch and sequence."""
    producer_id, epoch, sequence = producer
    builder = DefaultRecordBatchBuilder(
        magic=2,
        compression_type=0,
        is_transactional=is_transactional,
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
        batch_size=1 << 25,
    )
    for number, (timestamp, key, value, headers) in enumerate(records):
        assert builder.append(number, timestamp, key, value, headers)
    return bytes(builder.build())


def forged(data: bytes, *, records: bytes | None = None, **fields: int) -> bytes:
    """Return a modified batch with a valid length and checksum."""
    places = {"attributes": (21, ">h"), "last_offset_delta": (23, ">i"), "count": (57, ">i")}
    made = bytearray(data if records is None else data[:KAFKA_HEADER_SIZE] + records)
    for name, number in fields.items():
        at, form = places[name]
        struct.pack_into(form, made, at, number)
    struct.pack_into(">i", made, 8, len(made) - 12)
    struct.pack_into(">I", made, 17, crc32c(made[21:]))
    return bytes(made)
