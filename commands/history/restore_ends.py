"""The offsets at which a restore left a stream's partitions. Later records are newer writes.

`_recoveries` has them for a restore or forced recovery of the cluster. `restore-stream` puts all
records into one Raft entry. Where neither tells, an end is only known to lie within a range.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import msgspec

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import Forbidden, UnknownStream
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.log import stream_number
from cute_logger.common.partitions import public_name

from .catalog import Commit
from .selection import Selection

RECOVERIES = "_recoveries"


class _Extent(msgspec.Struct):
    next_offset: int


class _Recovery(msgspec.Struct):
    """The needed fields of a record in `_recoveries`."""

    old_cluster_id: str | None
    new_cluster_id: str
    last_index: int
    streams: dict[str, _Extent]

    def end_of(self, name: str) -> int:
        return self.streams[name].next_offset if name in self.streams else 0


class _FirstEntry(NamedTuple):
    """The oldest Raft entry of which a partition retains records."""

    raft_index: int
    offsets: range
    following: int
    """Offset of the next retained record, or the partition's end."""


@dataclass
class RestoreEnd:
    """The end of the restore that lost some records."""

    doubts: dict[int, range]
    """For each partition, the offsets that may be on either side; empty if the end is known.

    Records below `start` came with the restore, and those from `stop` on were written since.
    """
    basis: Literal["recoveries", "forbidden", "records"]
    """The source: `_recoveries`, nothing because that is unreadable, or the stream's records."""
    is_same_log: bool
    """True if the restored records are a beginning of the log that had the lost ones."""

    def note_reuse(self, partition: int, offset: int) -> None:
        """Note that another record has a lost one's offset, and so did not come with a restore."""
        doubt = self.doubts[partition]
        self.doubts[partition] = range(doubt.start, max(doubt.start, min(doubt.stop, offset)))


class RestoreEnds:
    """The ends of the restores of one stream. Call `load` first."""

    def __init__(
        self,
        partitions: Sequence[StreamInfo],
        chains: Sequence[Sequence[Commit]],
        given: Mapping[int, int],
    ) -> None:
        """`chains` has each partition's commits, and `given` the ends that the user knows."""
        self._partitions, self._chains, self._given = partitions, chains, given
        self._recoveries: list[_Recovery] | None = []
        """The recoveries that led to this cluster, oldest first; None if they cannot be read."""
        self._firsts: dict[int, _FirstEntry] = {}
        self._deleted: dict[int, set[int]] = {}
        """For each partition, the numbers of the deleted streams with its name."""
        self._ends: dict[tuple[int, int, str | None], RestoreEnd] = {}

    async def load(self, client: AsyncClient) -> None:
        try:
            records = client.read_iter(RECOVERIES, consistency="linearizable")
            self._recoveries = [
                msgspec.json.decode(each.value or b"", type=_Recovery) async for each in records
            ]
        except UnknownStream:
            pass
        except Forbidden:
            self._recoveries = None
        for number, info in enumerate(self._partitions):
            name = public_name(info.name)
            page = await client.read_log_page(name, 1, limit=1, max_bytes=1)
            self._deleted[number] = {stream_number(each.stream_id) for each in page.gaps}
            if first := await _first_entry(client, info):
                self._firsts[number] = first

    def of(self, lost: Selection) -> RestoreEnd:
        """Return the end of the restore that lost these records."""
        key = lost.catalog.partition, lost.commit.generation, lost.commit.stream_id
        if key not in self._ends:
            self._ends[key] = end = self._find(lost.catalog.partition, lost.commit)
            end.doubts |= {number: range(at, at) for number, at in self._given.items()}
        return self._ends[key]

    def _find(self, number: int, lost: Commit) -> RestoreEnd:
        doubts = {
            each: range(self._copied_until(each, number, lost), info.high_watermark)
            for each, info in enumerate(self._partitions)
        }
        if number not in doubts or lost.stream_id is None:
            return RestoreEnd(doubts, "records", is_same_log=False)
        chain, current = self._chains[number], self._partitions[number].id
        successor = next(each for each in chain if each.generation > lost.generation)
        began = next(each.start for each in chain if each.stream_id == lost.stream_id)
        is_first_log = lost.generation == chain[0].generation  # no backup is of an earlier one
        is_same_log = doubts[number].start > began or (is_first_log and number in self._given)
        is_replaced = stream_number(current) != stream_number(lost.stream_id)
        if _cluster_of(lost.stream_id) not in map(_cluster_of, (successor.stream_id, current)):
            if self._recoveries is None:
                return RestoreEnd(doubts, "forbidden", is_same_log)
            if end := self._recorded_end(self._recoveries, number, lost):
                return end
            is_replaced = True
        if is_replaced:
            is_direct = self._is_direct_successor(number, lost)
            is_same_log |= self._narrow_to_first_entry(doubts, is_direct) and is_first_log
        return RestoreEnd(doubts, "records", is_same_log)

    def _copied_until(self, number: int, losing: int, lost: Commit) -> int:
        """Return the offset below which a partition is as it was before `losing` lost records."""
        chain, current = self._chains[number], self._partitions[number].id
        starts = [
            each.start
            for each in chain
            if each.generation > lost.generation or (number != losing and each.stream_id == current)
        ]
        return min(starts, default=chain[-1].end if chain else 0)

    def _recorded_end(
        self, recoveries: Sequence[_Recovery], number: int, lost: Commit
    ) -> RestoreEnd | None:
        """Return the end in `_recoveries`; None if the stream was created or replaced since."""
        cluster = _cluster_of(lost.stream_id)
        own = [each for each in recoveries if each.old_cluster_id == cluster]
        if own and stream_number(self._partitions[0].id) > stream_number(lost.stream_id):
            return None
        found = own or _possible_successors(recoveries, self._chains[number], lost)
        if not found or not self._has_kept_stream(found[-1]):
            return None
        doubts = {
            each: range(found[0].end_of(info.name), found[-1].end_of(info.name))
            for each, info in enumerate(self._partitions)
        }
        return RestoreEnd(doubts, "recoveries", is_same_log=bool(own))

    def _has_kept_stream(self, recovery: _Recovery) -> bool:
        """Return whether the stream is the one that had its name at the recovery."""
        for number, info in enumerate(self._partitions):
            end, first = recovery.end_of(info.name), self._firsts.get(number)
            if info.high_watermark < end:
                return False
            if first and first.offsets.start < end and first.raft_index > recovery.last_index:
                return False
        return self._partitions[0].name in recovery.streams

    def _is_direct_successor(self, number: int, lost: Commit) -> bool:
        """Return whether no stream had the name between the one with `lost` and the current one."""
        current = self._partitions[number].id
        later = {each.stream_id for each in self._chains[number] if each.number > lost.number}
        between = range(stream_number(lost.stream_id) + 1, stream_number(current))
        return (
            _cluster_of(current) == _cluster_of(lost.stream_id)
            and later <= {lost.stream_id, current}
            and not any(each in between for each in self._deleted[number])
        )

    def _narrow_to_first_entry(self, doubts: dict[int, range], is_direct: bool) -> bool:
        """Narrow the doubts of a stream that was restored by itself, or created again.

        Only its first entry can be a restore's. It is one if it has a record of the earlier stream.
        Return whether it is.
        """
        index = min((each.raft_index for each in self._firsts.values()), default=0)
        is_restore = is_direct and any(
            first.raft_index == index and first.offsets.start < doubts[number].start
            for number, first in self._firsts.items()
        )
        for number, first in self._firsts.items():
            start, stop = doubts[number].start, first.offsets.start
            if first.raft_index == index:
                start = max(start, first.offsets.stop) if is_restore else start
                stop = first.following
            doubts[number] = range(start, max(start, stop))
        return is_restore


async def _first_entry(client: AsyncClient, info: StreamInfo) -> _FirstEntry | None:
    name = public_name(info.name)
    oldest = (await client.read_log_page(name, limit=1, max_bytes=1)).records[:1]
    if not oldest:
        return None
    index = oldest[0].index
    last = await client.read_log_page(name, 0, index, limit=1, max_bytes=1, order="desc")
    end = (last.records or oldest)[0].offset + 1  # compaction may have removed the entry by now
    later = (await client.read_log_page(name, index, limit=1, max_bytes=1)).records
    following = min(later[0].offset, info.high_watermark) if later else info.high_watermark
    return _FirstEntry(index, range(oldest[0].offset, end), following)


def _possible_successors(
    recoveries: Sequence[_Recovery], chain: Sequence[Commit], lost: Commit
) -> Sequence[_Recovery]:
    """Return the recoveries that may have been the next after `lost`, whose cluster is no ancestor.

    That happens when one backup is restored twice. The clusters in `chain` give the order.
    """
    earlier = {_cluster_of(each.stream_id) for each in chain if each.number < lost.number}
    later = {_cluster_of(each.stream_id) for each in chain if each.number > lost.number}
    found: list[_Recovery] = []
    for recovery in recoveries:
        found = [] if recovery.new_cluster_id in earlier else [*found, recovery]
        if found and recovery.new_cluster_id in later:
            break
    return found


def _cluster_of(stream_id: str | None) -> str:
    return (stream_id or "").rpartition("-")[0]
