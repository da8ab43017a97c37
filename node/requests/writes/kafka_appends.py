"""Appends from Kafka clients: a record batch, stored as received.

batch = parse_kafka_batch(data)                     BadKafkaBatch, whose `code` is Kafka's
append = kafka_append("orders", batch, config)
receipt = await replica.writes.append(append, timeout_s=…)

result = await replica.reads.read("orders", offset, bytes_max=…, wait_ms=…)
for each in result.batches:
    parts += kafka_parts(each)                      whoever wrote it, and however
"""

from __future__ import annotations

from cute_logger.replication.model.types import Append, ProducerStamp, StreamConfig
from cute_logger.replication.state.idempotency_keys import kafka_digest
from cute_logger.replication.state.settings import has_compact_policy
from cute_logger.storage.batches.batch import BATCH_BYTES_MAX, BODY_BYTES_MAX
from cute_logger.storage.batches.codec import CODEC_KAFKA, decompress
from cute_logger.storage.batches.kafka import NO_TIMESTAMP, KafkaBatch, expands_beyond
from cute_logger.storage.batches.record import decode_rows


def kafka_append(
    stream: str, batch: KafkaBatch, config: StreamConfig, *, is_indexed: bool = False
) -> Append:
    """Build the `Append` for a Kafka record batch, given the stream's settings.

    A compacted stream requires keys, so each of its records is decoded (2 µs each); for other
    streams none is. `max.message.bytes` limits the size of the batch, as in Kafka. The producer's
    sequence is checked when the batch is appended; in a transaction, when it is added to the
    transaction.

    Compaction and secondary indexes need the records, so for them a batch that expands beyond the
    size limit counts as larger than any `max.message.bytes`. The replica then refuses it, unless it
    is a duplicate.
    """
    # The base offset that clients write is meaningless.
    body = b"".join((bytes(8), memoryview(batch.data)[8:]))
    is_compacted = has_compact_policy(config)
    is_too_large = (is_indexed or is_compacted) and expands_beyond(batch, BODY_BYTES_MAX)
    keyless = len(keyless_positions(body)) if is_compacted and not is_too_large else 0
    producer = None
    if batch.producer_id >= 0 and not batch.is_transactional:
        producer = ProducerStamp(batch.producer_id, batch.producer_epoch, batch.base_sequence)
    return Append(
        stream=stream,
        body=body,
        count=batch.count,
        record_bytes_max=BATCH_BYTES_MAX + 1 if is_too_large else len(body),
        producer=producer,
        max_timestamp=None if batch.max_timestamp == NO_TIMESTAMP else batch.max_timestamp,
        codec=CODEC_KAFKA,
        digest=kafka_digest(body),
        keyless=keyless,
    )


def keyless_positions(body: bytes) -> list[int]:
    """Return the positions of the keyless records in a body built by `kafka_append`."""
    rows = decode_rows(decompress(CODEC_KAFKA, body, BODY_BYTES_MAX))
    return [number for number, row in enumerate(rows) if row[0] is None]
