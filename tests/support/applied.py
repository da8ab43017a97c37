"""A standalone state machine, without a cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.replication.api.group_totals import GroupTotals, add_up
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.limits import LIMITS
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.commands import AppendBatch, Command, Tick, encode_commands
from cute_logger.replication.state.machine import StateMachine
from cute_logger.storage.batches.record import Record, encode_records


def lower(patch: pytest.MonkeyPatch, name: str, most: int) -> None:
    """Lower the limit `name` to `most`."""
    patch.setitem(LIMITS, name, replace(LIMITS[name], most=most, most_before=most))


def lag_max(machine: StateMachine, now: int) -> int:
    """Return the largest lag of any group, as the metrics report it."""
    totals = GroupTotals()
    list(add_up(machine, now, totals))
    return totals.lag_max


class Applied:
    """A state machine that is fed encoded commands, in the same way as committed entries."""

    def __init__(self, level: int = NEWEST_LEVEL) -> None:
        self.machine = StateMachine(BatchCache(1 << 20), 1 << 20)
        self.machine.set_feature_level(level)
        self.now = 1_000_000
        self.term = 1

    def __call__(self, *commands: Command) -> Any:
        """Apply the commands as one entry; return their results, or a single command's result."""
        told: list[Command] = [Tick(self.now)] if self.machine.feature_level >= 2 else []
        payload = memoryview(encode_commands([*told, *commands]))
        results = self.machine.apply(self.machine.applied_index + 1, self.term, payload)[
            len(told) :
        ]
        return results[0] if len(commands) == 1 else results

    def append(self, *values: bytes, stream: str = "s", **fields: Any) -> Any:
        return self(self.batch(*values, stream=stream, **fields))

    def batch(self, *values: bytes, stream: str = "s", **fields: Any) -> AppendBatch:
        body = encode_records([Record(value) for value in values])
        arguments: dict[str, Any] = {
            "record_bytes_max": max(map(len, values)),
            "timestamp": self.now,
            "max_timestamp": None,
            "if_offset": None,
            "producer": None,
            "key": None,
            "digest": body[:16].ljust(16, b"\0"),
        }
        return AppendBatch(stream=stream, body=body, count=len(values), **(arguments | fields))
