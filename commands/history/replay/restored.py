"""The records of a deleted stream that `restore-stream` has brought back.

A replay includes a stream that was deleted once trims had emptied it. If that was restored from a
backup, its successor starts with the same records; before feature level 10, at other offsets. Only
their content tells, so the deleted stream's replay ends where the successor's first record is found
in it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from typing import NamedTuple

from cute_logger.client.api.read_options import ReadOptions
from cute_logger.client.errors import BeyondHighWatermark, OffsetTrimmed, UnknownStream
from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.models.log import LogGap, stream_number
from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.partitions import partition_name

from ..cluster import Cluster
from ..source import content_of
from .copies import Copies, in_parallel, run
from .merge import Trimmed
from .partition import Hole, Partition

_SAMPLE_RECORDS = 100
"""Number of a successor's first records that are compared."""
_CANDIDATES_MAX = 1000


class _Successor(NamedTuple):
    """A later stream of the same name; `trim` is None unless the read has its trimmed records."""

    name: str
    stream_id: str | None
    trim: Trimmed | None


class Restores:
    """The offsets at which one reader ends the deleted streams."""

    def __init__(self, cluster: Cluster, copies: Copies) -> None:
        self._cluster, self._copies = cluster, copies
        self._ends: dict[str | None, int | None] = {}
        """The end of each stream of the last page, by id; None if it was not restored."""
        self._moved: dict[str | None, Trimmed] = {}
        """The restored streams whose trimmed records have the Raft indexes of their predecessors.

        The nodes stop listing them before a descending read has reached those.
        """

    async def without_repeats(
        self, trims: Sequence[Trimmed], gaps: Sequence[LogGap], until: int
    ) -> list[Trimmed]:
        """Cut off the deleted streams that were restored by Raft index `until`.

        That includes restores that were deleted with their records, which `gaps` names.
        """
        new: dict[str | None, list[Trimmed]] = {}
        for trim in trims:
            if trim.gap.stream_id not in self._ends:
                new.setdefault(trim.gap.stream, []).append(trim)
        for gap in gaps:
            if gap.why == "deleted" and any(t.gap.at < gap.at for t in new.get(gap.stream, ())):
                erased = await self._copies.of_erased(gap)
                new[gap.stream].append(Trimmed(gap, erased, erased.end))
        names = {each.gap.stream for each in trims}
        by_id = {each.gap.stream_id: each for each in trims}
        self._moved = {key: each for key, each in self._moved.items() if each.gap.stream in names}
        by_id = self._moved | by_id
        self._ends = {key: self._ends.get(key) for key in by_id}
        await in_parallel(lambda same: self._find_ends(same, until), [*new.values()])
        return [
            trim if (end := self._ends[key]) is None else trim._replace(end=end)
            for key, trim in by_id.items()
        ]

    async def _find_ends(self, trims: Sequence[Trimmed], until: int) -> None:
        """Compare the streams of one name."""
        trims = sorted(trims, key=lambda each: stream_number(each.gap.stream_id))
        restored: list[int] = []
        for number, successor in enumerate(await self._successors(trims, until), 1):
            firsts = await self._records_of(successor, 0)
            holes: list[Hole] = []
            if not firsts or not (found := await run(_find_origin, trims[:number], firsts, holes)):
                if holes:
                    self._copies.warn(
                        f"origin of {successor.name}",
                        f"if {successor.name} was restored, the replay may repeat records, since"
                        f" history lacks those to compare: {holes[0].reason}",
                    )
                continue
            origin, offset = found
            # The restore also replaces earlier restores of that stream.
            replaced = [trims[each] for each in restored if each > origin]
            restored.append(number)
            for trim, end in [(trims[origin], offset), *((each, 0) for each in replaced)]:
                known = self._ends.get(trim.gap.stream_id)
                self._ends[trim.gap.stream_id] = end if known is None else min(end, known)
            if successor.trim is not None and successor.trim.gap.why == "trim":
                self._moved[successor.stream_id] = successor.trim
            deleted = trims[origin]
            last = await run(_sample, deleted.partition, range(deleted.end - 1, deleted.end))
            again = await self._records_of(successor, firsts[0].offset + deleted.end - 1 - offset)
            if replaced or not (last and again and _is_same(last[0], again[0])):
                self._copies.warn(
                    f"restore of {successor.name}",
                    f"{successor.name} was restored from its offset {offset} on: the replay omits"
                    " the later records that the restore lost. `cute import` reads them",
                )

    async def _successors(self, trims: Sequence[Trimmed], until: int) -> list[_Successor]:
        catalog = trims[0].partition.catalog
        found = [_Successor(catalog.name, each.gap.stream_id, each) for each in trims[1:]]
        if trims[-1].end >= trims[-1].partition.end:  # else no trim has emptied it
            pattern = partition_name(catalog.stream, catalog.partition)
            with suppress(UnknownStream):
                live = (await self._cluster.stream(catalog.name)).id
                if live != trims[-1].gap.stream_id:
                    page = await self._cluster.log_page(LogOptions(pattern, 0, until, 1, 1))
                    found += [_Successor(catalog.name, live, None)] if page.records else []
        return found

    async def _records_of(self, stream: _Successor, offset: int) -> list[Record]:
        """Return a successor's first records from an offset on."""
        if stream.trim is not None and offset < stream.trim.end:
            if found := await run(_sample, stream.trim.partition, range(offset, stream.trim.end)):
                return found
            offset = stream.trim.end
        options = ReadOptions(offset, _SAMPLE_RECORDS, stream_id=stream.stream_id)
        try:
            return (await self._cluster.partition_page(stream.name, options)).records
        except OffsetTrimmed as trimmed:  # a restored stream begins at its original's log start
            return [] if offset else await self._records_of(stream, trimmed.log_start_offset)
        except UnknownStream, BeyondHighWatermark:
            return []


def _find_origin(
    earlier: Sequence[Trimmed], firsts: Sequence[Record], holes: list[Hole]
) -> tuple[int, int] | None:
    """Return the position of the latest stream with a successor's first record, and its offset.

    The holes that may hide that record are added to `holes`.
    """
    for number in reversed(range(len(earlier))):
        if (offset := _restored_from(earlier[number].partition, firsts, holes)) is not None:
            return number, offset
    return None


def _is_same(one: Record, other: Record) -> bool:
    """Return whether two records are equal apart from their offsets."""
    return content_of(one)[1:] == content_of(other)[1:]


def _sample(partition: Partition, offsets: range) -> list[Record]:
    """Return the first records of a range that the location has."""
    return [*islice(_records(partition, offsets, [], limit=_SAMPLE_RECORDS), _SAMPLE_RECORDS)]


def _restored_from(deleted: Partition, firsts: Sequence[Record], holes: list[Hole]) -> int | None:
    """Return the offset in `deleted` of a successor's first record; None if it has no such one."""

    def likeness(offset: int) -> tuple[int, bool]:
        records = _sample(deleted, range(offset, deleted.end))
        count = sum(takewhile(bool, map(_is_same, records, firsts, strict=False)))
        return count, count == len(records)

    moment = range(firsts[0].timestamp, firsts[0].timestamp + 1)
    records = _records(deleted, range(deleted.end), holes, moment)
    offsets = (each.offset for each in records if _is_same(each, firsts[0]))
    return max(islice(offsets, _CANDIDATES_MAX), key=likeness, default=None)


def _records(
    partition: Partition,
    offsets: range,
    holes: list[Hole],
    times: range = ALL_TIMES,
    limit: int = ALL_TIMES.stop,
) -> Iterator[Record]:
    while offsets:
        records, _, offsets, hole = partition.read(offsets, times, limit)
        holes += [hole] if hole else []
        yield from records
