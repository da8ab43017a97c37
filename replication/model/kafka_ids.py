"""The ids of Kafka's producers, which differ from cluster to cluster from feature level 6 on."""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

KAFKA_IDS: Final = 2**51
"""The lowest id that is specific to a cluster. All stay below 2**53, which JSON keeps exactly."""
KAFKA_SEQUENCES: Final = 2**31
"""Number of sequences of a Kafka producer; after the last it wraps around to 0."""


def kafka_base(cluster_id: str | None) -> int:
    """Return the number from which a cluster counts the ids of Kafka's producers."""
    return KAFKA_IDS + xxh3_64_intdigest(str(cluster_id).encode()) % KAFKA_IDS


def is_later(sequence: int, than: int) -> bool:
    """Return whether one Kafka sequence comes after another; they wrap around."""
    return 0 < (sequence - than) % KAFKA_SEQUENCES < KAFKA_SEQUENCES // 2
