"""Runs of tiny batches, joined in memory for readers that need only their records.

A stream that was written one record at a time has a batch for each record, and a reader's work for
a batch is several times that for a record.

A joined batch has the records, the term and the total `size` of its run, so limits and quotas count
the same bytes. It has no valid append time, producer, chain or position in the global order: it is
never stored, cached or sent as a native batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from ..errors import CorruptBatch
from .batch import BATCH_HEADER_SIZE, Batch, build_batch, size_of
from .record import decode_rows

RUN_BATCHES_MIN: Final = 4
RUN_BYTES_MAX: Final = 64 * 1024
_TINY_BYTES: Final = 2048
_TINY_RECORDS: Final = 4
"""Records above which encoding a batch again costs more than joining it saves."""
_SPREAD_MS_MAX: Final = 2**31 - 1
"""Largest difference between a run's timestamps, so that Kafka's deltas fit in 32 bits."""

_encode = msgspec.msgpack.Encoder().encode


def join_runs(
    batches: Iterable[Batch], bytes_max: int, *, is_down: bool = False
) -> Iterator[Batch]:
    """Yield consecutive `batches`, with each run of tiny, uncompressed, dense ones as one batch.

    Only the first `bytes_max` stored bytes are joined, so that the caller can stop there. With
    `is_down`, the batches are newest first.
    """
    run: list[Batch] = []
    term = size = run_end = 0
    for batch in batches:
        size += batch.size
        is_tiny = batch.size < _TINY_BYTES and batch.span == batch.count <= _TINY_RECORDS
        if not is_tiny or batch.codec or size > bytes_max:
            if run:
                yield from _join(run, is_down)
                run = []
            yield batch
        elif run and batch.term == term and size <= run_end:
            run.append(batch)
        else:
            yield from _join(run, is_down)
            run, term, run_end = [batch], batch.term, size - batch.size + RUN_BYTES_MAX
    yield from _join(run, is_down)


def _join(run: list[Batch], is_down: bool) -> list[Batch]:
    """Return the run as one batch; unchanged if it is short, invalid or spread over weeks."""
    if len(run) < RUN_BATCHES_MIN:
        return run
    ascending = run[::-1] if is_down else run
    rows = []
    try:
        for batch in ascending:
            decoded = decode_rows(batch.data[BATCH_HEADER_SIZE:])
            if len(decoded) != batch.count:
                return run
            for key, value, headers, own in decoded:
                rows.append((key, value, headers, batch.timestamp if own is None else own))
    except CorruptBatch:
        return run
    stamps = [row[3] for row in rows]
    oldest, newest = min(stamps), max(stamps)
    span = ascending[-1].next_offset - ascending[0].base_offset
    if span != len(rows) or newest - oldest > _SPREAD_MS_MAX:
        return run
    joined = build_batch(
        _encode(rows),
        count=len(rows),
        base_offset=ascending[0].base_offset,
        timestamp=oldest,
        max_timestamp=newest,
        term=ascending[0].term,
    )
    return [msgspec.structs.replace(joined, size=size_of(run))]
