"""Kafka producer ids and sequence numbers; from feature level 6 on, ids are cluster-specific."""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

KAFKA_IDS: Final = 2**51
"""The lowest cluster-specific producer id. All ids stay below 2**53, so JSON keeps them exact."""
KAFKA_SEQUENCES: Final = 2**31
"""Number of distinct Kafka sequence numbers; after the last, the sequence wraps around to 0."""


def kafka_base(cluster_id: str | None) -> int:
    """Return the base from which this cluster allocates Kafka producer ids."""
    return KAFKA_IDS + xxh3_64_intdigest(str(cluster_id).encode()) % KAFKA_IDS


def is_later(sequence: int, than: int) -> bool:
    """Return whether one Kafka sequence comes after another; they wrap around."""
    return 0 < (sequence - than) % KAFKA_SEQUENCES < KAFKA_SEQUENCES // 2
