"""Reads by key in all partitions of a topic, and the trims that can make their result outdated."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from ...common.partitioners import DEFAULT_PARTITIONER, Partitioner, partition_of
from ...common.partitions import number_of, public_name
from ...common.trims import TrimmedPartition, Trims
from ...storage.batches.record import StoredRecord
from ..errors import OffsetTrimmed
from ..model.patterns import compile_patterns
from ..state.settings import partitioner_of
from ..state.stream import Stream
from ..streams.global_order.order import RecordsRemoved
from ..streams.global_order.positions import GlobalPosition
from ..streams.search.searches import has_key_index
from .key_placement import evident_partitioners
from .reads import Reads
from .topics import Topics

FIRST_DEPTH: Final = 1000
"""Offsets that the first round of a scan covers in each partition."""
_DEPTH_FACTOR: Final = 4

_TrimsVersion: TypeAlias = tuple[list[int], Partitioner | None]
"""The log start offsets and the setting `partitioner`, on which a stream's `Trims` depend."""


class _Found(NamedTuple):
    position: GlobalPosition
    stream: Stream
    record: StoredRecord


class TopicKeys:
    """The API for a key's last record in a topic, on any node."""

    def __init__(self, reads: Reads, topics: Topics) -> None:
        self._reads = reads
        self._topics = topics
        self._trims: WeakKeyDictionary[Stream, tuple[_TrimsVersion, Trims]] = WeakKeyDictionary()
        """The latest result for each trimmed stream, by its first partition."""

    async def last(self, topic: str, key: bytes) -> tuple[str, StoredRecord | None]:
        """Return the key's last committed record in any partition, with that partition's name.

        The record may be a tombstone, and is None if there is none. Raises OffsetTrimmed if a
        removed record may have replaced its value; UnknownStream, NotReady.
        """
        partitions = self._topics.partitions(topic)
        partitioner = partitioner_of(partitions[0].config) or DEFAULT_PARTITIONER
        likeliest = partitions[partition_of(key, len(partitions), partitioner)]
        found = await self._search(partitions, likeliest, key)
        if found is None:
            return topic, None
        if found.record.value is not None:
            await self._check_not_replaced(topic, partitions, key, found)
        return found.stream.name, found.record

    async def _search(
        self, partitions: Sequence[Stream], likeliest: Stream, key: bytes
    ) -> _Found | None:
        """Search the partitions from their ends, in rounds of growing depth.

        Once a record is found, only those that were committed after it remain to be searched.
        """
        used = [each for each in partitions if each.next_offset]
        used.sort(key=lambda each: (each is not likeliest, -each.segments.last_index))
        ends: dict[Stream, int | None] = dict.fromkeys(used)
        newest, depth = None, FIRST_DEPTH
        while ends:
            for stream, end in [*ends.items()]:
                del ends[stream]
                if newest is not None and stream.segments.last_index < newest.position.entry:
                    continue
                # Compaction could move the key into offsets that an earlier round has covered.
                if has_key_index(stream) or (stream.is_compacted and stream is likeliest):
                    start = 0
                elif newest is not None:
                    start = await self._reads.offset_before(stream, newest.position)
                else:
                    start = max(0, (end or stream.next_offset) - depth)
                    if start > stream.log_start_offset:
                        ends[stream] = start
                if (found := await self._last_in(stream, key, start, end)) is not None:
                    ends.pop(stream, None)
                    if newest is None or found.position > newest.position:
                        newest = found
                await self._reads.decoder.pace(0)
            depth *= _DEPTH_FACTOR
        return newest

    async def _last_in(
        self, stream: Stream, key: bytes, start: int, end: int | None
    ) -> _Found | None:
        reads, as_of = self._reads, None if end is None else end - 1
        while end is None or end > max(start, stream.log_start_offset):
            if (record := await reads.searches.last(stream, key, as_of, start)) is None:
                break
            if (position := await reads.position_of(stream, record.offset)) is not None:
                return _Found(position, stream, record)
            reads.find(stream.name, stream.identity)  # the record was removed meanwhile
            await reads.decoder.pace(0)
        return None

    async def _check_not_replaced(
        self, topic: str, partitions: Sequence[Stream], key: bytes, found: _Found
    ) -> None:
        if not any(each.log_start_offset for each in partitions if each is not found.stream):
            return
        trims = await self._trims_of(topic, partitions)
        number, entry = number_of(found.stream.name), found.position.entry
        for own in (partitions[each] for each in trims.doubting_partitions(key, number, entry)):
            oldest = await self._reads.position_of(own, own.oldest_offset)
            if oldest is not None and oldest < found.position:
                continue
            name, start = public_name(own.name), own.log_start_offset
            holder = public_name(found.stream.name)
            raise OffsetTrimmed(
                f"the key's newest record may have been removed: its partition {name} has lost the"
                f" records below offset {start}. Write the key again, or ask {holder} for the key,"
                f" whose last retained record has offset {found.record.offset} there",
                stream=name,
                log_start_offset=start,
                high_watermark=own.next_offset,
            )

    async def trims(self, name: str, *, is_bare: bool) -> Trims:
        """Return what a stream has lost; with `is_bare`, in all partitions.

        Raises UnknownStream, NotReady.
        """
        partitions = self._topics.partitions(name) if is_bare else [self._reads.find(name)]
        trims = await self._trims_of(name if is_bare else public_name(name), partitions)
        return replace(trims, compacted=self._reads.order.compacted_through(partitions))

    async def _trims_of(self, name: str, partitions: Sequence[Stream]) -> Trims:
        first = partitions[0]
        while True:
            index = self._reads.order.applied_index
            starts = [each.log_start_offset for each in partitions]
            if not any(starts):
                return Trims(first.identity, index, [TrimmedPartition(0, 0)] * len(starts), [])
            version = starts, partitioner_of(first.config)
            if (known := self._trims.get(first)) is not None and known[0] == version:
                return replace(known[1], index=index)
            with suppress(RecordsRemoved):
                trims = await self._find_trims(name, partitions, version)
                self._trims[first] = version, trims
                return trims
            self._reads.find(first.name, first.identity)
            await self._reads.decoder.pace(0)

    async def _find_trims(
        self, name: str, partitions: Sequence[Stream], version: _TrimsVersion
    ) -> Trims:
        order, (starts, partitioner) = self._reads.order, version
        gaps = await order.gaps(compile_patterns(name), 0, order.applied_index)
        through = {gap.id: gap.through for gap in gaps}
        trimmed = [
            # A restored partition has no gap for the records that it had lost before.
            TrimmedPartition(start, through.get(each.identity, each.first_index) if start else 0)
            for each, start in zip(partitions, starts, strict=True)
        ]
        hashes = []
        if len(partitions) > 1:
            hashes = await evident_partitioners(self._reads, partitions, partitioner)
        return Trims(partitions[0].identity, order.applied_index, trimmed, hashes)
