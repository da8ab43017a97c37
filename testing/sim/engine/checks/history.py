"""The history of clients' appends and responses, checked against the streams at the end.

This module is pure and independent of the simulator: it also checks drills on real clusters.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from cute_logger.replication.model.types import Receipt

Violate: TypeAlias = Callable[[str, str], object]
"""A callback for a broken guarantee; it takes the kind and a description."""


class Outcome(enum.Enum):
    PENDING = "pending"
    ACKED = "acked"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(slots=True)
class Operation:
    """One append, with all its retries."""

    number: int
    stream: str
    values: list[bytes]
    body: bytes
    began_at: float
    if_offset: int | None = None
    key: str | None = None
    producer: tuple[int, int, int] | None = None
    outcome: Outcome = Outcome.PENDING
    ended_at: float = 0.0
    receipt: Receipt | None = None
    attempts: int = 0

    @property
    def is_retryable(self) -> bool:
        """True if the append is idempotent, so that it can be retried after an unknown outcome."""
        return self.key is not None or self.producer is not None


class History:
    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def acked_operations(self) -> list[Operation]:
        return [each for each in self.operations if each.outcome == Outcome.ACKED]

    def forget_since(self, moment: float) -> None:
        """Reset the operations that ended since `moment` to pending: a restore lost them."""
        for operation in self.operations:
            if operation.ended_at >= moment:
                operation.outcome, operation.receipt = Outcome.PENDING, None

    def check(self, violate: Violate, contents: Mapping[str, Mapping[int, bytes]]) -> None:
        """Compare the history with the streams' final records, given by stream and offset."""
        offsets: dict[str, dict[bytes, list[int]]] = {}
        for name, records in contents.items():
            offsets[name] = defaultdict(list)
            for offset, value in records.items():
                offsets[name][value].append(offset)
        for operation in self.operations:
            if operation.stream in contents:
                found = offsets[operation.stream].get(operation.values[0], [])
                self._check_one(violate, operation, found, contents[operation.stream])
        for name, of_stream in offsets.items():
            self._check_order(violate, name, of_stream)

    def _check_one(
        self, violate: Violate, operation: Operation, found: list[int], records: Mapping[int, bytes]
    ) -> None:
        name = f"append {operation.number} to {operation.stream}"
        if len(found) > 1:
            violate("doubled", f"{name} is there at {found}")
        if operation.outcome == Outcome.REFUSED and found:
            violate("refused but written", f"{name} is at {found}")
        if operation.outcome != Outcome.ACKED:
            return
        receipt = operation.receipt
        if receipt is None:  # it is known to have succeeded, but not where
            if not found:
                violate("lost", f"{name}, acknowledged at {operation.ended_at:.6f}")
            return
        first, last = receipt.first_offset, receipt.last_offset
        if [records.get(offset) for offset in range(first, last + 1)] != operation.values:
            text = f"{name}, acknowledged at {operation.ended_at:.6f} as {first}, is"
            kind, where = ("moved", f"at {found}") if found else ("lost", "nowhere")
            violate(kind, f"{text} {where}")
        if operation.if_offset not in (None, first):
            text = f"{name} is at {first}, only allowed at {operation.if_offset}"
            violate("condition ignored", text)

    def _check_order(self, violate: Violate, stream: str, offsets: dict[bytes, list[int]]) -> None:
        """Check that an append begun after another was acknowledged has a higher offset."""
        events: list[tuple[float, int, int, Operation]] = []
        for operation in self.operations:
            found = offsets.get(operation.values[0]) if operation.stream == stream else None
            if found:
                events.append((operation.began_at, 0, found[0], operation))
                if operation.outcome == Outcome.ACKED:
                    events.append((operation.ended_at, 1, found[0], operation))
        newest = -1
        for at, is_end, offset, operation in sorted(events, key=lambda event: event[:3]):
            if is_end:
                newest = max(newest, offset)
            elif offset < newest:
                text = f"append {operation.number}, begun at {at:.6f}, is at {offset} in {stream}"
                violate("out of order", f"{text}, before {newest}")
