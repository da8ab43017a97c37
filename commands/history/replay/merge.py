"""Trimmed records and a page from the nodes, in the global order. Iterating blocks.

The files lack the order of streams within a Raft entry. An entry's trimmed records therefore come
first, by stream name, and then those of the nodes. A position among them is
`INDEX.WHOLE.0.COUNT`, which precedes the nodes' records of that entry. WHOLE is 1 if there are
none, so that no later trim can change the meaning of COUNT. With 0, there may or may not be any.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from math import inf
from operator import attrgetter
from typing import NamedTuple

from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.internal import batches_of
from cute_logger.client.models.log import (
    TRIMMED_ENTRY,
    TRIMMED_PART,
    LogGap,
    LogPage,
    position_after,
    stream_number,
)
from cute_logger.client.record import Record
from cute_logger.common.partitions import stored_name
from cute_logger.storage.errors import StorageError

from ...record_filters import Predicate
from .copies import Copy
from .partition import Hole, Partition, time_range

ENTRY_BYTES_MAX = 32 << 20
"""Size of an entry's decoded records above which it spans several pages, as at the nodes."""
_PAGE_BYTES = 8 << 20
_AHEAD_BYTES = 32 << 20
"""Size of the records that all partitions together have decoded ahead of the page."""


class Trimmed(NamedTuple):
    """A gap that the nodes report, and the copy that fills it."""

    gap: LogGap
    partition: Partition
    end: int
    """The log start offset, read after the gap; the nodes' page has every later record."""

    @property
    def name(self) -> str:
        """The name that the nodes give the partition, and so that of its records."""
        return self.gap.stream or self.partition.catalog.name

    def has_entry(self, index: int) -> bool:
        """Return whether records of this Raft entry are trimmed."""
        first = self.partition.offset_after(index - 1)
        return first < min(self.end, self.partition.offset_after(index))


class _Within(NamedTuple):
    """The numbers of a position in an entry. Among trimmed records, `stream` is 0."""

    entry: int
    number: int
    stream: int
    offset: int

    @classmethod
    def parse(cls, text: str | None) -> _Within:
        return cls(*map(int, text.split(".")[:4])) if text else cls(0, 0, 0, 0)


def ambiguous_trims(trims: Sequence[Trimmed], options: LogOptions, began: int) -> list[LogGap]:
    """Return the trims after Raft index `began` that leave a position within an entry in doubt.

    A stream's own records keep their order, so that takes an entry with several streams.
    """
    entry, is_whole, stream, _ = _Within.parse(options.within)
    if all(each.gap.at <= began for each in trims):
        return []
    found = [each for each in trims if each.has_entry(entry)]
    if options.order == "asc":
        if stream:
            found = [each for each in found if stream_number(each.gap.stream_id) != stream]
        elif len(found) == 1:
            return []
        elif is_whole:  # a trim still adds the records that compaction had removed
            found = [each for each in found if each.partition.was_compacted]
    return [each.gap for each in found if each.gap.at > began]


class Merge:
    """The pages that replace one page from the nodes."""

    def __init__(
        self,
        page: LogPage,
        options: LogOptions,
        trims: Sequence[Trimmed],
        compacted: Mapping[str, Copy],
        filters: Mapping[str, Predicate],
        retained_from: int,
        warn_of_tombstones: Callable[[str, str], None],
    ) -> None:
        """`compacted` supplies the tombstones that the nodes have dropped. It and `filters` are by
        the names that records get. From the Raft index `retained_from` on, the nodes may have
        records that the page's filter hides.
        """
        self._page, self._options, self._filters = page, options, filters
        self._times = time_range(*options.times)
        self._compacted, self._warn_of_tombstones = compacted, warn_of_tombstones
        self._retained_from = retained_from
        self._step_bytes = min(_AHEAD_BYTES // (len(trims) + len(compacted)), _PAGE_BYTES // 4)
        # Stored positions count in this order.
        self._trims = sorted(trims, key=lambda each: stored_name(each.name))
        self._is_down = options.order == "desc"
        self._gaps = {(gap.stream_id, gap.why): gap for gap in page.gaps}
        self._decoded_bytes = self._record_bytes = 0
        self._resumed = _Within.parse(options.within)
        by_number = {stream_number(each.gap.stream_id): each.gap for each in trims}
        self._overtaken = by_number.get(self._resumed.stream)
        self._after, self._until = page.after, page.next + (page.within is not None)
        if self._is_down:
            self._after, self._until = page.next, page.until
        self._ends = {each.gap.stream_id: each.end for each in trims}
        pairs = zip(page.records, batches_of(page), strict=True)
        self._kept = [(r, batch) for r, batch in pairs if r.offset >= self._ends.get(batch[1], 0)]
        """The page's records that are not taken from the location, with their `_batches`."""
        self._kept_entries = {r.index for r, _ in self._kept} | {_Within.parse(page.within).entry}

    def pages(self) -> Iterator[LogPage]:
        """Yield the pages; the last one ends where the nodes' page does."""
        page, filters, limit = self._page, self._filters, self._options.limit
        if self._after <= 1 and not self._is_down:
            for trim in self._trims:
                trim.partition.fetch_start(self._times)
        kept: dict[int, tuple[int, str]] = {}
        runs: list[Iterator[Record]] = [
            *(chain.from_iterable(self._records_of(each)) for each in self._trims),
            self._retained(kept),
        ]
        runs = runs[::-1] if self._is_down else runs
        records: list[Record] = []
        batches: list[tuple[int, str]] = []
        index = count = passed = entry_bytes = page_bytes = 0
        source, resumed = TRIMMED_PART, self._resumed.entry
        previous: tuple[Record, tuple[int, str]] | None = None
        for record in heapq.merge(*runs, key=attrgetter("index"), reverse=self._is_down):
            if record.index != index:
                entry_bytes = self._decoded_bytes
                if index and (len(records) >= limit or entry_bytes - page_bytes > _PAGE_BYTES):
                    yield self._cut(records, batches, index - self._is_down, None)
                    records, batches, page_bytes = [], [], entry_bytes
                index, count, passed = record.index, 0, 0
                source = TRIMMED_ENTRY if self._is_trimmed_whole(index) else TRIMMED_PART
            if not (batch := kept.pop(id(record), None) if kept else None):
                is_large = self._decoded_bytes - entry_bytes > ENTRY_BYTES_MAX
                if is_large and previous and self._is_large(passed):
                    within = ".".join(map(str, position_after(*previous)))
                    yield self._cut(records, batches, index - (not self._is_down), within)
                    records, batches, entry_bytes = [], [], self._decoded_bytes
                count += 1
                batch = count, source
                if index == resumed and not (batch := self._resumed_batch(record, count, source)):
                    continue
                passed, previous = passed + 1, (record, batch)
                if filters and not filters[record.stream](record):
                    continue
            records.append(record)
            batches.append(batch)
        yield replace(self._cut(records, batches, page.next, page.within), more=page.more)

    def _is_trimmed_whole(self, index: int) -> bool:
        return index < self._retained_from and index not in self._kept_entries and not self._is_down

    def _resumed_batch(self, record: Record, count: int, source: str) -> tuple[int, str] | None:
        """Return the item of `_batches` for a trimmed record of the entry in which the reader
        resumes; None if the reader has had the record.
        """
        _, number, stream, offset = self._resumed
        if not stream:
            return (count, source) if count > offset else None
        if self._is_down:
            return count, source
        # The reader was among the nodes' records, and a trim has overtaken it.
        gap = self._overtaken
        if gap is None or record.stream != gap.stream or record.offset < offset:
            return None
        return number, gap.stream_id or ""

    def _retained(self, batches: dict[int, tuple[int, str]]) -> Iterator[Record]:
        """Yield the nodes' records with the dropped tombstones; note their `_batches` by `id`."""
        by_stream: dict[str | None, list[tuple[Record, tuple[int, str]]]] = {}
        for pair in self._kept[:: -1 if self._is_down else 1] if self._compacted else ():
            by_stream.setdefault(pair[1][1], []).append(pair)
        dropped = [
            self._tombstones(name, copy, by_stream.get(copy.partition.stream_id, []))
            for name, copy in self._compacted.items()
        ]
        for record, batch in heapq.merge(
            self._kept, *dropped, key=lambda pair: position_after(*pair), reverse=self._is_down
        ):
            batches[id(record)] = batch
            yield record

    def _tombstones(
        self, name: str, copy: Copy, kept: Sequence[tuple[Record, tuple[int, str]]]
    ) -> Iterator[tuple[Record, tuple[int, str]]]:
        """Yield a stream's tombstones that are not among `kept`, its records by offset.

        Each joins the batch of a neighbour in its entry, so that the stream stays in order.
        """
        partition, resumed = copy.partition, self._resumed
        stream_id = partition.stream_id or ""
        # Of an entry that spans several pages, the others may have any record.
        split = _Within.parse(self._page.within).entry, resumed.entry if self._is_down else 0
        for record in self._copied_tombstones(name, copy):
            at = bisect_left(kept, record.offset, key=lambda pair: pair[0].offset)
            if record.index in split or (at < len(kept) and kept[at][0].offset == record.offset):
                continue
            near = (b[0] for r, b in kept[max(0, at - 1) : at + 1] if r.index == record.index)
            number = next(near, int(self._is_trimmed_whole(record.index)))  # not below WHOLE
            if record.index == resumed.entry and resumed.stream:
                if resumed.stream == stream_number(stream_id):
                    number = max(number, resumed.number) if record.offset >= resumed.offset else 0
                if position_after(record, (number, stream_id)) <= resumed:
                    continue
            if not self._filters or self._filters[name](record):
                yield record, (number, stream_id)

    def _copied_tombstones(self, name: str, copy: Copy) -> Iterator[Record]:
        """Yield the location's tombstones in the page's range, beyond the trimmed records."""
        partition = copy.partition
        start = self._ends.get(partition.stream_id, copy.log_start)
        warn = partial(self._warn_of_tombstones, name)
        try:
            if (first := partition.first_own_offset()) > start:
                warn("its copy has the order from before its restore")
            offsets = range(max(start, first), partition.proven_end)
            for records in self._steps(name, partition, offsets, lambda hole: warn(hole.reason)):
                yield from (each for each in records if each.value is None)
        except (StorageError, OSError) as error:
            if partition.stream_id in self._ends:  # the page needs its trimmed records too
                raise
            warn(str(error))
            partition.suspend_tombstones()

    def _is_large(self, count: int) -> bool:
        """Tell a large entry from one during which many partitions happen to read ahead."""
        return count * self._record_bytes > ENTRY_BYTES_MAX

    def _cut(
        self, records: list[Record], batches: list[tuple[int, str]], end: int, within: str | None
    ) -> LogPage:
        gaps, self._gaps = [*self._gaps.values()], {}
        return replace(
            self._page,
            records=records,
            _batches=batches,
            next=end,
            within=within,
            more=True,
            gaps=gaps,
        )

    def _records_of(self, trim: Trimmed) -> Iterator[list[Record]]:
        """Yield a partition's trimmed records in the page's range, and note its holes there."""
        return self._steps(
            trim.name, trim.partition, range(trim.end), partial(self._note, trim), trim.gap.through
        )

    def _steps(
        self,
        name: str,
        partition: Partition,
        offsets: range,
        note: Callable[[Hole], None],
        through: float = inf,
    ) -> Iterator[list[Record]]:
        """Yield the records of `offsets` in the page's range; none is after entry `through`."""
        is_down, size = self._is_down, self._step_bytes
        if self._until <= self._after or not offsets:
            return
        if self._after > 1:
            offsets = range(max(offsets.start, partition.offset_after(self._after)), offsets.stop)
        if is_down and self._until < through:
            # One more, since a hole there may be within the range.
            end = partition.offset_after(self._until) + 1
            offsets = range(offsets.start, min(offsets.stop, end))
        while offsets:
            step = partition.read(offsets, self._times, bytes_max=size, is_down=is_down, name=name)
            records, offsets = step.records, step.rest
            self._decoded_bytes += step.size
            self._record_bytes = max(self._record_bytes, step.size // (len(records) or 1))
            if step.hole is not None:
                note(step.hole)
            elif records and records[0 if is_down else -1].index > self._until:
                records = [each for each in records if each.index <= self._until]
                offsets = offsets if is_down else range(0)
            if records and records[-1 if is_down else 0].index <= self._after:
                records = [each for each in records if each.index > self._after]
            yield records

    def _note(self, trim: Trimmed, hole: Hole) -> None:
        gap = replace(trim.gap, why=hole.why, _detail=trim.partition.describe(hole))
        self._gaps.setdefault((gap.stream_id, gap.why), gap)
