"""The places in the order of the commits up to which a topic's partitions have lost records."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TypeAlias
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from ...common.partitioners import Partitioner
from ...common.trims import TrimmedPartition, Trims
from ..model.patterns import compile_patterns
from ..state.settings import has_free_keys, partitioner_of
from ..state.stream import Stream
from ..streams.global_order.order import RecordsRemoved
from ..streams.global_order.positions import GlobalPosition
from .key_placement import evident_partitioners
from .reads import Reads

_TrimsVersion: TypeAlias = tuple[list[int], Partitioner | None, bool]
"""The inputs of a stream's `Trims`: the log start offsets, its hash, and `has_free_keys`."""


class TopicTrims:
    """The `Trims` of streams, which are kept until the next trim."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._known: WeakKeyDictionary[Stream, tuple[_TrimsVersion, Trims]] = WeakKeyDictionary()
        """The latest result for each trimmed stream, by its first partition."""

    async def of(self, name: str, partitions: Sequence[Stream]) -> Trims:
        """Return what the `partitions` that `name` means have lost. Raises UnknownStream."""
        first = partitions[0]
        while True:
            index = self._reads.order.applied_index
            starts = [each.log_start_offset for each in partitions]
            if not any(starts):
                return Trims(first.identity, index, [TrimmedPartition(0, 0)] * len(starts), [])
            version = starts, partitioner_of(first.config), has_free_keys(first.config)
            if (known := self._known.get(first)) is not None and known[0] == version:
                return replace(known[1], index=index)
            with suppress(RecordsRemoved):
                trims = await self._find(name, partitions, version)
                self._known[first] = version, trims
                return trims
            self._reads.find(first.name, first.identity)
            await self._reads.decoder.pace(0)

    async def _find(self, name: str, partitions: Sequence[Stream], version: _TrimsVersion) -> Trims:
        order, (starts, partitioner, are_keys_free) = self._reads.order, version
        gaps = await order.gaps(compile_patterns(name), 0, order.applied_index)
        through = {gap.id: gap.through for gap in gaps}
        trimmed = [
            # A restored partition has no gap for the records that it had lost before.
            TrimmedPartition(start, through.get(each.identity, each.first_index) if start else 0)
            for each, start in zip(partitions, starts, strict=True)
        ]
        hashes = []
        if len(partitions) > 1 and not are_keys_free:
            hashes = await evident_partitioners(self._reads, partitions, partitioner)
        return Trims(partitions[0].identity, order.applied_index, trimmed, hashes)

    async def lost_after(self, stream: Stream, through: int, position: GlobalPosition) -> bool:
        """Return whether a partition may have lost a record from `position` on.

        `through` is that of its `TrimmedPartition`.
        """
        if not stream.log_start_offset or through < position.entry:
            return False
        oldest = await self._reads.position_of(stream, stream.oldest_offset)
        return oldest is None or oldest >= position
