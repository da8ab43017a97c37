"""Fuzz Kafka record batches: `storage.batches.kafka`, `storage.batches.kafka_batch`."""

from __future__ import annotations

from cute_logger.storage.batches.batch import build_batch, without_compression
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.kafka import (
    UNREADABLE,
    BadKafkaBatch,
    build_kafka_batch,
    parse_kafka_batch,
)
from cute_logger.storage.batches.kafka_batch import kafka_parts
from cute_logger.storage.batches.record import encode_records
from fuzz.choices import Choices, edited
from fuzz.targets.batches import few_records

_RECORDS_MAX = 1_000


def target(data: bytes) -> None:
    """Check that parsing raises BadKafkaBatch, or gives a batch that can be stored and read."""
    choices = Choices(data)
    match choices.below(3):
        case 0:
            _check(choices.rest())
        case 1:
            count = 1 + choices.below(5)
            _check(
                build_kafka_batch(
                    choices.rest(),
                    count=count,
                    last_offset_delta=count - 1,
                    base_timestamp=5,
                    max_timestamp=5,
                    attributes=0,
                )
            )
        case 2:
            sound = _sound(choices)
            records = edited(sound[61:], choices)
            _check(
                build_kafka_batch(
                    records,
                    count=int.from_bytes(sound[57:61], "big"),
                    last_offset_delta=int.from_bytes(sound[23:27], "big"),
                    base_timestamp=choices.number() % 2**62,
                    max_timestamp=5,
                    attributes=choices.below(8) if choices.flag() else 0,
                )
            )


def _sound(choices: Choices) -> bytes:
    records = few_records(choices)
    count = len(records)
    batch = build_batch(
        encode_records(records), count=count, base_offset=0, timestamp=9, max_timestamp=9
    )
    return b"".join(kafka_parts(batch))


def _check(data: bytes) -> None:
    try:
        sent = parse_kafka_batch(data)
    except BadKafkaBatch:
        return
    if sent.count > _RECORDS_MAX:
        return
    fields = {"count": sent.count, "base_offset": 7, "timestamp": 9, "max_timestamp": 9}
    batch = build_batch(bytes(8) + data[8:], codec=CODEC_KAFKA, **fields)
    records = batch.records()
    assert [record.offset for record in records] == list(range(7, 7 + sent.count))
    assert b"".join(kafka_parts(batch))[16:] == data[16:]
    picked = batch.records_at([7 + sent.count // 2], is_decodable=True)
    if UNREADABLE in records[0].headers:
        return
    assert picked == [records[sent.count // 2]]
    ours = without_compression(batch, batch.unpacked())
    again = b"".join(kafka_parts(ours))
    assert parse_kafka_batch(again).count == sent.count
    assert build_batch(bytes(8) + again[8:], codec=CODEC_KAFKA, **fields).records() == records
