"""Decoding of records for reads, without blocking the event loop.

Work is estimated as a *weight*: decompressed bytes, multiplied for the formats that are parsed in
Python. Stored sizes are no guide: 600 bytes of zstd can hold 16 MiB, or millions of headers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Final, TypeVar

from ...common.contains import Contains
from ...common.headers import HEADER_LIST
from ...common.units import KiB, MiB
from ...storage.batches.batch import Batch
from ...storage.batches.codec import CODEC_KAFKA, CODEC_NONE
from ...storage.batches.kafka import decompressed_size, stored_kafka_batch
from ...storage.batches.record import Record, StoredRecord
from ...storage.batches.text_scan import TextScan
from ...storage.errors import UnpacksTooLarge
from ...storage.filesystem import Buffer
from ...storage.indexes.members import TooSlow
from ..streams.search.parts import size_of
from ..streams.search.query import Query
from ..streams.search.sieve import split_into_steps

T = TypeVar("T")

INLINE_WEIGHT: Final = 1 * MiB
"""Weight up to which a job runs on the event loop: about 50 ms for the worst content."""
HEAVY: Final = INLINE_WEIGHT + 1
"""Weight of a job that is too large for the event loop, or of unknown size."""
KAFKA_WEIGHT: Final = 32
"""Weight of a byte that is converted from or to Kafka's format."""
RECORD_WEIGHT: Final = 256
"""Weight of converting one record for a response, not counting its headers."""
_HEADER_WEIGHT: Final = 8
_LIST_WEIGHT: Final = 4
"""Weight of one byte in the value of a record's `HEADER_LIST` header."""
_CANDIDATE_WEIGHT: Final = 64
"""Weight of decoding one record and searching its value for text, not counting its bytes."""
_PARSE_WEIGHT: Final = 8
"""Weight of a byte of a document in which one field is looked up."""
_SLOW_BYTES: Final = 64 * KiB
"""Most bytes that are not strict JSON in which a step of a filter looks up fields on the loop."""
_LOCATED_MAX: Final = 50_000
"""Most records of a batch that a search for text locates on the event loop."""
_JOB_WEIGHT: Final = KiB // 4
_THREADS_MAX: Final = 2
"""Maximum concurrent heavy jobs. Decoded records can take fifty times their size."""

_value_of = itemgetter(1)


class Decoder:
    """Runs light jobs on the event loop, yielding between them, and heavy ones on a thread."""

    def __init__(self) -> None:
        self._threads = asyncio.Semaphore(_THREADS_MAX)
        self._inline_weight = 0
        """Total weight of the jobs run on the event loop since the decoder last yielded to it."""

    async def run(self, weight: int, job: Callable[[], T]) -> T:
        """Return the result of `job`, which must not touch state that the event loop changes."""
        if weight > INLINE_WEIGHT:
            async with self._threads:
                return await asyncio.to_thread(job)
        await self.pace(weight)
        return job()

    async def pace(self, weight: int) -> None:
        """Account for work about to run on the event loop; yield first if the budget is spent."""
        self._inline_weight += weight + _JOB_WEIGHT
        if self._inline_weight > INLINE_WEIGHT:
            self._inline_weight = weight
            await asyncio.sleep(0)

    async def decompress(self, batch: Batch) -> Buffer:
        """Return the batch's decompressed body. Raises CorruptBatch."""
        if batch.codec != CODEC_KAFKA:
            with suppress(UnpacksTooLarge):
                return batch.unpacked(INLINE_WEIGHT)
        elif not stored_kafka_batch(batch.body).compression:
            return await self.run(batch_weight(batch), batch.unpacked)
        return await self.run(HEAVY, batch.unpacked)

    async def matching_records(
        self, batch: Batch, wanted: Query, pause: Callable[[], Awaitable[object]]
    ) -> tuple[list[StoredRecord], int]:
        """Return the batch's records that pass a filter, and its decompressed size in bytes.

        `pause` is awaited before each step. Raises CorruptBatch, Unreadable.
        """
        if wanted.contains is not None:
            records, size = await self._records_containing(batch, wanted.contains)
            return await self.filter_records(records, wanted) if wanted.sieve else records, size
        assert wanted.sieve is not None
        body = await self.decompress(batch)
        offsets, rows = await self.run(len(body), partial(batch.rows, body))
        records = []
        for part in split_into_steps(range(len(rows)), len(body) / max(1, len(rows))):
            await pause()
            sift = partial(wanted.sieve.records, batch, offsets[part], some := rows[part])
            size = sum(map(len, filter(None, map(_value_of, some))))
            try:
                records += await self.run(size, partial(sift, _SLOW_BYTES))
            except TooSlow:
                records += await self.run(HEAVY, sift)
        return records if wanted.sieve.is_exact else await self.filter_records(
            records, wanted
        ), len(body)

    async def _records_containing(
        self, batch: Batch, contains: Contains
    ) -> tuple[list[StoredRecord], int]:
        try:
            scan = TextScan(batch, contains, INLINE_WEIGHT if batch.count <= _LOCATED_MAX else 1)
        except UnpacksTooLarge:
            scan = await self.run(HEAVY, partial(TextScan, batch, contains))
        if not scan.candidates:
            return [], scan.size
        size = sum([end - start for _, start, end in scan.candidates])
        weight = KAFKA_WEIGHT * size if batch.codec == CODEC_KAFKA else size
        weight += _CANDIDATE_WEIGHT * len(scan.candidates)
        return await self.run(weight, scan.records), scan.size

    async def filter_records(
        self, records: list[StoredRecord], wanted: Query
    ) -> list[StoredRecord]:
        """Return those of the decoded `records` that pass a filter. Raises Unreadable."""
        weight = sum([_CANDIDATE_WEIGHT + len(each.value or b"") for each in records])
        if wanted.sieve is not None:
            fields = sum([4 if each.is_array else 1 for each in wanted.sources])
            weight += (
                _PARSE_WEIGHT * fields * sum([_CANDIDATE_WEIGHT + size_of(r) for r in records])
            )
        return await self.run(weight, partial(wanted.matching_records, records))


def batch_weight(batch: Batch) -> int:
    """Return the weight of decoding a batch; it is exact only up to INLINE_WEIGHT."""
    if batch.codec == CODEC_NONE:
        return batch.size
    if batch.codec == CODEC_KAFKA:
        size = decompressed_size(batch.body, INLINE_WEIGHT // KAFKA_WEIGHT + 1)
        # The count comes from the client: records that cannot be decoded become placeholders.
        return KAFKA_WEIGHT * max(size, batch.count)
    try:
        return len(batch.unpacked(INLINE_WEIGHT))
    except UnpacksTooLarge:
        return HEAVY


def headers_weight(records: Iterable[StoredRecord | Record]) -> int:
    """Return the weight of going through the records' headers, including their header lists."""
    return sum(
        [
            _HEADER_WEIGHT * len(headers) + _LIST_WEIGHT * len(headers.get(HEADER_LIST, ""))
            for record in records
            if (headers := record.headers)
        ]
    )
