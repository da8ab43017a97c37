"""The counted size of the replicated state: its tables' lengths times their measured costs.

Unlike resident memory, it falls as soon as something is removed, and is nearly equal on all nodes.
"""

from __future__ import annotations

from typing import Final

from ...state.machine import StateMachine
from .state_counts import StateCounter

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
ORDERED_KEY_BYTES: Final = 140
"""Further cost of a key that has open jobs in a topic."""
PRODUCER_BYTES: Final = 600
PRODUCER_STREAM_BYTES: Final = 750
FENCE_BYTES: Final = 400
TOKEN_BYTES: Final = 1_000


class StateSize:
    """Counts the state. All that the leader can refuse is current; the rest may be seconds old."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self.counter = StateCounter(machine)

    @property
    def largest_key_table(self) -> str | None:
        """Name of the stream whose idempotency keys take the most memory."""
        return self.counter.latest().largest_key_table

    def total(self) -> int:
        return sum(self.parts().values())

    def parts(self) -> dict[str, int]:
        """Return the bytes of each of `PARTS`."""
        machine = self._machine
        counts = self.counter.latest()
        restores = machine.restores.by_name.values()
        stream_count = len(machine.streams) + len(machine.staging_streams)
        stream_count += sum(len(each.names) for each in restores)
        job_count = machine.groups.jobs.open_count + sum(each.jobs.open_count for each in restores)
        receipt_bytes = sum(table.size_bytes for table in machine.transaction_tables)
        return {
            "keys": machine.key_total.size_bytes,
            "streams": STREAM_BYTES * stream_count + INDEX_BYTES * counts.index_count,
            "segments": SEGMENT_BYTES * counts.segment_count,
            "groups": self._group_bytes(),
            "jobs": JOB_BYTES * job_count + ORDERED_KEY_BYTES * counts.ordered_key_count,
            "producers": self._producer_bytes(),
            "transactions": receipt_bytes + machine.open_transactions.size,
            "tokens": TOKEN_BYTES * len(machine.tokens),
        }

    def _group_bytes(self) -> int:
        groups = self._machine.groups
        kafka_groups = self._machine.group_metadata
        staged = (each.positions for each in self._machine.restores.by_name.values())
        tables = groups.position_table, *staged
        return (
            GROUP_BYTES * len(groups)
            + sum(POSITION_BYTES * table.count + table.text_length for table in tables)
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
