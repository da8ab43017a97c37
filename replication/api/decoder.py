"""Decoding of records for reads, without blocking the event loop.

Work is estimated as a *weight*: decompressed bytes, multiplied for the formats that are parsed in
Python. Stored sizes are no guide: 600 bytes of zstd can hold 16 MiB, or millions of headers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ...common.headers import HEADER_LIST
from ...common.units import KiB, MiB
from ...storage.batches.batch import Batch, without_compression
from ...storage.batches.codec import CODEC_KAFKA, CODEC_NONE
from ...storage.batches.kafka import decompressed_size, stored_kafka_batch
from ...storage.batches.record import Record, StoredRecord
from ...storage.errors import UnpacksTooLarge
from ...storage.filesystem import Buffer
from ..state.batch_cache import BatchCache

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
_JOB_WEIGHT: Final = KiB // 4
_CACHED_RECORDS_MIN: Final = 16
"""Records from which a Kafka batch's conversion is cached."""
_THREADS_MAX: Final = 2
"""Maximum concurrent heavy jobs. Decoded records can take fifty times their size."""
_BACKLOG_MAX: Final = 2 * _THREADS_MAX


class Decoder:
    """Runs light jobs on the event loop, yielding between them, and heavy ones on a thread."""

    def __init__(self, cache: Callable[[], BatchCache]) -> None:
        self._cache = cache
        self._threads = asyncio.Semaphore(_THREADS_MAX)
        self._heavy_jobs = 0
        """Number of jobs that run on a thread, or wait for one."""
        self._waiting_tasks: dict[object, list[Callable[[], None]]] = {}
        """The tasks that wait for the decoder, with their callbacks of `call_when_served`."""
        self._inline_weight = 0
        """Total weight of the jobs run on the event loop since the decoder last yielded to it."""

    async def run[T](self, weight: int, job: Callable[[], T]) -> T:
        """Return the result of `job`, which must not touch state that the event loop changes."""
        if weight > INLINE_WEIGHT:
            return await self._run_on_thread(job)
        await self.pace(weight)
        return job()

    async def _run_on_thread[T](self, job: Callable[[], T]) -> T:
        self._heavy_jobs += 1
        try:
            with self._serving():
                async with self._threads:
                    return await asyncio.to_thread(job)
        finally:
            self._heavy_jobs -= 1

    @property
    def is_backlogged(self) -> bool:
        """Whether enough heavy jobs wait, each with its input, to keep the threads busy."""
        return self._heavy_jobs >= _BACKLOG_MAX

    def call_when_served(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the current task ends, or waits for anything but the decoder."""
        loop = asyncio.get_running_loop()
        loop.call_soon(self._call_or_postpone, asyncio.current_task(), callback)

    def _call_or_postpone(self, task: object, callback: Callable[[], None]) -> None:
        if task in self._waiting_tasks:
            self._waiting_tasks[task].append(callback)
        else:
            callback()

    @contextmanager
    def _serving(self) -> Iterator[None]:
        """Mark the current task as waiting for the decoder, during the block."""
        task = asyncio.current_task()
        self._waiting_tasks[task] = []
        try:
            yield
        finally:
            for callback in self._waiting_tasks.pop(task):
                self.call_when_served(callback)

    async def pace(self, weight: int) -> None:
        """Account for work about to run on the event loop; yield first if the budget is spent."""
        self._inline_weight += weight + _JOB_WEIGHT
        if self._inline_weight > INLINE_WEIGHT:
            self._inline_weight = weight
            with self._serving():
                await asyncio.sleep(0)

    async def decompress(self, batch: Batch) -> Buffer:
        """Return the batch's decompressed body. Raises CorruptBatch."""
        if batch.codec != CODEC_KAFKA:
            with suppress(UnpacksTooLarge):
                return batch.unpacked(INLINE_WEIGHT)
            return await self.run(HEAVY, batch.unpacked)
        if batch.count < _CACHED_RECORDS_MIN:
            return await self._convert(batch)
        # A page often ends inside a batch, and the next one would convert all of it again.
        if (converted := self._cache().converted(batch)) is None:
            converted = without_compression(batch, await self._convert(batch))
            self._cache().add_converted(batch, converted)
        return converted.body

    async def _convert(self, batch: Batch) -> Buffer:
        is_compressed = stored_kafka_batch(batch.body).compression
        return await self.run(HEAVY if is_compressed else batch_weight(batch), batch.unpacked)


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
