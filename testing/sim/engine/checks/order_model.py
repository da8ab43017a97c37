"""A model of the global order: every batch that was ever appended, according to the receipts."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from cute_logger.replication.model.patterns import Patterns
from cute_logger.replication.model.types import Receipt, TransactionReceipt
from cute_logger.replication.state.commands import Command, CompactStream, RaiseLevel


class OrderedRecord(NamedTuple):
    """A record's position in the global order."""

    entry: int
    stream_id: int
    offset: int
    name: str


class OrderModel:
    def __init__(self) -> None:
        self.moved: set[int] = set()
        """Ids of streams compacted below feature level 6, which changes their global order."""
        self.early: set[int] = set()
        """Ids of streams with records appended below feature level 6.

        A gap reported for such a stream may extend beyond the records that were really removed.
        """
        self._records: list[OrderedRecord] = []
        self._is_numbered = False

    def on_applied(self, command: Command, result: Any) -> None:
        if isinstance(command, RaiseLevel):
            self._is_numbered = result >= 6
        elif isinstance(command, CompactStream) and not self._is_numbered:
            self.moved.add(command.stream_id)
        elif isinstance(command, CompactStream) and command.run and not command.run.keeps_positions:
            self.moved.add(command.stream_id)  # it was planned before the level rose
        # A large Kafka transaction has one receipt for each linked partition, after the others.
        for receipt in result.appends if isinstance(result, TransactionReceipt) else [result]:
            if isinstance(receipt, Receipt) and not receipt.duplicate:
                self._on_appended(receipt)

    def _on_appended(self, receipt: Receipt) -> None:
        stream_id = int((receipt.id or "").rpartition("-")[2])
        for offset in range(receipt.first_offset, receipt.last_offset + 1):
            record = OrderedRecord(receipt.index, stream_id, offset, receipt.stream)
            if self._is_numbered:
                self._records.append(record)
            else:  # within an entry these are ordered by stream
                insort(self._records, record)
                self.early.add(stream_id)

    def between(self, patterns: Patterns, after: int, until: int) -> Iterator[OrderedRecord]:
        """Yield the matching records of Raft entries `(after, until]`, even removed ones."""
        first, end = (bisect_right(self._records, at, key=_entry_of) for at in (after, until))
        for each in self._records[first:end]:
            if patterns.match(each.name) and each.stream_id not in self.moved:
                yield each


_entry_of = attrgetter("entry")
