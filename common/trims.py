"""The records that a stream's partitions have lost, and the keys whose value that leaves in doubt.

Retention and trims remove a prefix of one partition, which is no prefix of the topic's commits. If
a key has records in two partitions, its newest one can therefore go before an older one.
"""

from __future__ import annotations

import msgspec

from .partitioners import Partitioner, partition_of


class TrimmedPartition(msgspec.Struct, frozen=True):
    """The records that retention or trims have removed from one partition."""

    log_start_offset: int
    """Offset below which they have removed all records. Compaction does not move it."""
    through: int
    """Raft index of the last removed record, or of the restore that has followed its removal.
    It is 0 if there is none."""


class Trims(msgspec.Struct, frozen=True):
    """The records that retention or trims have removed from a stream."""

    id: str
    """Id of the stream."""
    index: int
    """Raft index that the responding node had applied."""
    partitions: list[TrimmedPartition]
    """All partitions, by number; for a partition's name, only that one."""
    partitioner: Partitioner | None
    """The hash that places the topic's keys: its setting, or else the one that its newest keys
    fit. It is null unless there are several partitions, of which one has lost records; and if the
    keys show that no hash places them."""
    compacted: int = 0
    """Raft index after which no record has made compaction remove an earlier one. A reader that
    stops before it may lack a key's value of that time."""

    def doubting_partition(self, key: bytes, partition: int, index: int) -> int | None:
        """Return the key's partition, if a record removed from it may have replaced the key's
        record with the Raft index `index` in another `partition`.

        The caller rules that out if it finds an earlier record retained in the key's partition,
        which shows the order within one Raft entry.
        """
        if self.partitioner is None:
            return None
        own = partition_of(key, len(self.partitions), self.partitioner)
        return own if own != partition and self.partitions[own].through >= index else None
