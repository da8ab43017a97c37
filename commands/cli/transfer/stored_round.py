"""The comparison of an import's lines with a round that an earlier import has stored."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from cute_logger.client.record import Record

from .targets import content_of


class Line(NamedTuple):
    """A line of the input, on its way to a partition."""

    record: Record
    partition: str
    """The stored name of the partition to which the record belongs now."""
    idempotency_key: str
    """A digest of the input up to and including this line."""
    size: int


class StoredBatch(NamedTuple):
    """A round's append to one partition."""

    offsets: range
    records: Sequence[Record]
    """Its records that a trim, retention or compaction has not removed."""

    @property
    def is_whole(self) -> bool:
        return len(self.records) == len(self.offsets)


class StoredRound:
    """The lines that a round's batches have, from the round's first line on.

    A line is found by its key, in any partition, so the route may have changed since. A batch that
    has lost records is assumed to have its partition's first lines, which the caller must verify.
    """

    def __init__(self, batches: Mapping[str, StoredBatch]) -> None:
        """`batches` is by the stored names of the partitions, in the order of their commits."""
        self.batches = batches
        self.lines: dict[str, list[Line]] = {name: [] for name in batches}
        """The lines that each batch has, so far."""
        self.others: list[Line] = []
        """The lines that no batch has: the earlier import was interrupted, or had other lines."""
        self.others_size = 0
        self.compared_count = 0
        self.is_contradicted = False
        """True if the last of `others` differs from a record that should have been its own."""
        self._has_gaps = False
        """True once a batch has had a line after one of `others`."""
        self._unmatched_count = sum(len(batch.offsets) for batch in batches.values())
        self._unmatched = defaultdict[bytes | str, deque[tuple[str, Record]]](deque)
        """The records of whole batches by key; those without a key by partition."""
        for name, batch in batches.items():
            for record in batch.records if batch.is_whole else ():
                self._unmatched[name if record.key is None else record.key].append((name, record))

    @property
    def is_matched(self) -> bool:
        """Whether each stored record has a line."""
        return not self._unmatched_count

    @property
    def may_lack_others(self) -> bool:
        """Whether `others` could be the lines of the round's unstored batches.

        An input that shares only its first line with the round counts as another one.
        """
        has_moved = any(
            line.partition != name for name, lines in self.lines.items() for line in lines
        )
        is_outside = all(line.partition not in self.batches for line in self.others)
        shares_more = self._has_gaps or sum(map(len, self.lines.values())) > 1
        return bool(self.others) and shares_more and (has_moved or is_outside)

    def compare(self, line: Line) -> None:
        """Take the input's next line."""
        self.compared_count += 1
        if (name := self._batch_of(line)) is None:
            self.others.append(line)
            self.others_size += line.size
        else:
            self.lines[name].append(line)
            self._unmatched_count -= 1
            self._has_gaps = bool(self.others)

    def _batch_of(self, line: Line) -> str | None:
        key = line.record.key
        if records := self._unmatched.get(line.partition if key is None else key):
            name, record = records.popleft()
            is_next = record.offset == self.batches[name].offsets[len(self.lines[name])]
            self.is_contradicted = not is_next or content_of(record) != content_of(line.record)
            return None if self.is_contradicted else name
        batch = self.batches.get(line.partition)
        if batch is None or batch.is_whole or len(self.lines[line.partition]) == len(batch.offsets):
            return None
        return line.partition
