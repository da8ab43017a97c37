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
    partitioners: list[Partitioner]
    """The hashes that may place the topic's keys: its setting, and those that its newest keys
    fit. Without a setting, it has all if these are too few to tell, and none if they fit none. It
    is also empty unless there are several partitions, of which one has lost records."""
    compacted: int = 0
    """Raft index after which no record has made compaction remove an earlier one. A reader that
    stops before it may lack a key's value of that time."""

    def doubting_partitions(self, key: bytes, partition: int, index: int) -> list[int]:
        """Return the key's partitions, by any of the hashes, from which a removed record may have
        replaced the key's record with the Raft index `index` in another `partition`.

        The caller rules one out if it finds an earlier record retained there, which shows the order
        within one Raft entry.
        """
        own = (partition_of(key, len(self.partitions), each) for each in self.partitioners)
        return [n for n in own if n != partition and self.partitions[n].through >= index]
