"""Kafka producer ids and sequence numbers; from feature level 6 on, ids are cluster-specific."""

from __future__ import annotations

from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

KAFKA_IDS: Final = 2**51
"""The lowest cluster-specific producer id. All ids stay below 2**53, so JSON keeps them exact."""
KAFKA_SEQUENCES: Final = 2**31
"""Number of distinct Kafka sequence numbers; after the last, the sequence wraps around to 0."""


class SequenceGap(NamedTuple):
    """The state of a producer in a stream, for a batch that may not be the next one.

    Two gaps are equal only if no batch, new epoch, abort or election came between them.
    """

    expected: int
    is_allowed: bool
    """Whether the batch would be accepted despite the gap."""
    epoch: int
    term: int
    since: int = 1
    """Raft index of the producer's last abort, or of a restore; otherwise 1."""


def kafka_base(cluster_id: str | None) -> int:
    """Return the base from which this cluster allocates Kafka producer ids."""
    return KAFKA_IDS + xxh3_64_intdigest(str(cluster_id).encode()) % KAFKA_IDS


def is_later(sequence: int, than: int) -> bool:
    """Return whether one Kafka sequence comes after another; they wrap around."""
    return 0 < (sequence - than) % KAFKA_SEQUENCES < KAFKA_SEQUENCES // 2
