"""A model of the global order: every batch that was ever appended, according to the receipts."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from cute_logger.replication.model.patterns import Patterns
from cute_logger.replication.model.types import Receipt, TransactionReceipt


class OrderedRecord(NamedTuple):
    """A record's position in the global order."""

    entry: int
    stream_id: int
    offset: int
    name: str


class OrderModel:
    def __init__(self) -> None:
        self._records: list[OrderedRecord] = []

    def on_applied(self, result: Any) -> None:
        # A large Kafka transaction has one receipt for each linked partition, after the others.
        for receipt in result.appends if isinstance(result, TransactionReceipt) else [result]:
            if isinstance(receipt, Receipt) and not receipt.duplicate:
                self._on_appended(receipt)

    def _on_appended(self, receipt: Receipt) -> None:
        stream_id = int((receipt.id or "").rpartition("-")[2])
        for offset in range(receipt.first_offset, receipt.last_offset + 1):
            self._records.append(OrderedRecord(receipt.index, stream_id, offset, receipt.stream))

    def between(self, patterns: Patterns, after: int, until: int) -> Iterator[OrderedRecord]:
        """Yield the matching records of Raft entries `(after, until]`, even removed ones."""
        first, end = (bisect_right(self._records, at, key=_entry_of) for at in (after, until))
        for each in self._records[first:end]:
            if patterns.match(each.name):
                yield each


_entry_of = attrgetter("entry")
