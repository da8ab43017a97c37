"""Reads by key in all partitions of a topic, and the trims that can make their result outdated."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from ...common.partitioners import DEFAULT_PARTITIONER, partition_of
from ...common.partitions import number_of, public_name
from ...common.trims import Trims
from ...storage.batches.record import StoredRecord
from ..errors import OffsetTrimmed
from ..state.settings import partitioner_of
from ..state.stream import Stream
from ..streams.global_order.positions import GlobalPosition
from ..streams.search.searches import has_key_index
from .reads import Reads
from .topic_trims import TopicTrims
from .topics import Topics

FIRST_DEPTH: Final = 1000
"""Offsets that the first round of a scan covers in each partition."""
_DEPTH_FACTOR: Final = 4


class _Found(NamedTuple):
    position: GlobalPosition
    stream: Stream
    record: StoredRecord


class TopicKeys:
    """The API for a key's last record in a topic, on any node."""

    def __init__(self, reads: Reads, topics: Topics) -> None:
        self._reads = reads
        self._topics = topics
        self._trims = TopicTrims(reads)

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
        trims = await self._trims.of(topic, partitions)
        number, entry = number_of(found.stream.name), found.position.entry
        for at in trims.doubting_partitions(key, number, entry):
            own = partitions[at]
            if not await self._trims.lost_after(own, trims.partitions[at].through, found.position):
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
        trims = await self._trims.of(name if is_bare else public_name(name), partitions)
        return replace(trims, compacted=self._reads.order.compacted_through(partitions))
