"""Helpers for simulated clients that send batches in Kafka's format."""

from __future__ import annotations

from collections.abc import Sequence

from cute_logger.replication import levels
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.kafka_batch import kafka_parts
from cute_logger.storage.batches.record import Record, encode_records

from ..world.node import SimNode


def kafka_body(records: Sequence[Record]) -> bytes:
    """Return the records encoded as one Kafka batch, with a fixed batch timestamp."""
    batch = build_batch(
        encode_records(records), count=len(records), base_offset=0, timestamp=1, max_timestamp=1
    )
    return b"".join(kafka_parts(batch))


def supports_kafka(node: SimNode | None, level: int = levels.KAFKA) -> bool:
    """Return whether the node is running and has reached `level` (default: `levels.KAFKA`)."""
    process = node.process if node is not None else None
    return process is not None and process.recovered.machine.feature_level >= level
