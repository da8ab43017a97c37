"""The counted size of the replicated state: its tables' lengths times their measured costs.

Unlike resident memory, it falls as soon as something is removed, and is nearly equal on all nodes.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from ..model.partitions import base_stream_name
from ..runtime import clock
from ..state.machine import StateMachine
from ..state.stream import Stream

STREAM_BYTES: Final = 8_000
"""Cost of a stream that has been written to, with its share of a checkpoint in progress."""
INDEX_BYTES: Final = 2_000
SEGMENT_BYTES: Final = 800
GROUP_BYTES: Final = 100
POSITION_BYTES: Final = 300
"""Cost of a position without its group's name and its metadata, which are counted by length."""
KAFKA_GROUP_BYTES: Final = 2_000
QUEUE_BYTES: Final = 1_000
JOB_BYTES: Final = 400
PRODUCER_BYTES: Final = 600
PRODUCER_STREAM_BYTES: Final = 750
FENCE_BYTES: Final = 400
TOKEN_BYTES: Final = 1_000

SCAN_S: Final = 1.0
"""Shortest time between two scans for the counts that have no running total."""
_SCANNED_PER_S: Final = 10_000
"""Streams and job queues for each second between two scans, which so take under 1 % of the time."""


class StateSize:
    """Counts the state. All that the leader can refuse is current; the rest may be seconds old."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._scan_at = -math.inf
        self._scanned_index = -1
        self._segment_count = 0
        self._index_count = 0
        self._job_count = 0
        self.largest_key_table: str | None = None
        """Name of the stream whose idempotency keys took the most memory at the last scan."""

    def total(self) -> int:
        return sum(self.parts().values())

    def parts(self) -> dict[str, int]:
        """Return the bytes of each of `PARTS`."""
        machine = self._machine
        if machine.applied_index != self._scanned_index and clock.now() >= self._scan_at:
            self._scan()
        stream_count = len(machine.streams) + len(machine.staging_streams)
        receipt_bytes = sum(table.size_bytes for table in machine.transaction_tables)
        return {
            "keys": machine.key_total.size_bytes,
            "streams": STREAM_BYTES * stream_count + INDEX_BYTES * self._index_count,
            "segments": SEGMENT_BYTES * self._segment_count,
            "groups": self._group_bytes(),
            "jobs": JOB_BYTES * self._job_count,
            "producers": self._producer_bytes(),
            "transactions": receipt_bytes + machine.open_transactions.size,
            "tokens": TOKEN_BYTES * len(machine.tokens),
        }

    def _group_bytes(self) -> int:
        groups = self._machine.groups
        kafka_groups = self._machine.group_metadata
        return (
            GROUP_BYTES * len(groups)
            + POSITION_BYTES * groups.position_table.count
            + groups.position_table.text_length
            + QUEUE_BYTES * groups.jobs.queue_count
            + KAFKA_GROUP_BYTES * len(kafka_groups.by_group)
            + kafka_groups.size
        )

    def _producer_bytes(self) -> int:
        producers = self._machine.producers
        return (
            PRODUCER_BYTES * len(producers)
            + PRODUCER_STREAM_BYTES * producers.pair_count
            + FENCE_BYTES * len(producers.fences)
        )

    def _scan(self) -> None:
        streams = self._machine.streams.values()
        jobs = self._machine.groups.jobs
        self._segment_count = sum(len(stream.segments) for stream in streams)
        self._index_count = sum(len(stream.indexes) for stream in streams)
        self._job_count = jobs.open_count
        self.largest_key_table = _stream_with_most_keys(streams)
        self._scanned_index = self._machine.applied_index
        pause_s = (len(streams) + jobs.queue_count) / _SCANNED_PER_S
        self._scan_at = clock.now() + max(SCAN_S, pause_s)


def _stream_with_most_keys(partitions: Iterable[Stream]) -> str | None:
    """Return a whole stream's name, because a partition has no settings of its own to lower."""
    key_bytes = defaultdict[str, int](int)
    for partition in partitions:
        if partition.keys.count:
            key_bytes[base_stream_name(partition.name)] += partition.keys.size_bytes
    return max(key_bytes, key=key_bytes.__getitem__, default=None)
