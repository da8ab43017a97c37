"""The stored records of several partitions, in the order of their commits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

import msgspec

from .batches.batch import Batch
from .batches.record import StoredRecord
from .spooled_merge import Position, SpooledMerge

PlacedRecord: TypeAlias = tuple[Position, StoredRecord]
"""A record with its Raft index, and the number of its batch in that entry."""

_decoder = msgspec.msgpack.Decoder(StoredRecord)


def placed_records(batch: Batch, start: int, end: int) -> Iterator[PlacedRecord]:
    """Yield the batch's records with offsets in `[start, end)`. Raises CorruptBatch."""
    runs = iter(batch.places())
    run_end, position = 0, (0, 0)
    for record in batch.records():
        while record.offset >= run_end:
            run_end, index, number = next(runs)
            position = index, number
        if start <= record.offset < end:
            yield position, record


def in_commit_order[P](
    partitions: Mapping[P, Iterable[PlacedRecord]],
) -> Iterator[tuple[P, Position, StoredRecord]]:
    """Yield each record with its partition and position. Blocks; raises StorageError.

    Several partitions are read to their ends first, into a temporary file.
    """
    if len(partitions) <= 1:
        for partition, records in partitions.items():
            yield from ((partition, position, record) for position, record in records)
        return
    with SpooledMerge[P]() as merge:
        for partition, records in partitions.items():
            for position, record in records:
                merge.add(partition, position, msgspec.msgpack.encode(record))
        for partition, position, encoded in merge.items():
            yield partition, position, _decoder.decode(encoded)
