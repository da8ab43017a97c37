"""The check that a batch which repeats a sequence also repeats its records.

Apply follows Kafka's rule: the same sequence and count make a duplicate. But kafkajs can give other
records a sequence that it has used, and they must not be acknowledged. Most retries have the
original's digest. One with other timestamps or another compression is compared record by record.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from ...replication.api.decoder import HEAVY
from ...replication.errors import OffsetTrimmed, OutOfOrderSequence
from ...replication.model.types import Append, ProducerStamp, Receipt
from ...replication.replica import Replica
from ...replication.state.idempotency_keys import AppendRecord
from ...replication.state.stream import Stream
from ...storage.batches.batch import BODY_BYTES_MAX
from ...storage.batches.codec import CODEC_KAFKA, decompress
from ...storage.batches.record import Row, decode_rows


async def check_appended(replica: Replica, append: Append, receipt: Receipt) -> None:
    """Raise OutOfOrderSequence unless a duplicate has the records that `receipt` stands for."""
    assert append.producer is not None
    original = replica.producers.find_batch(append.producer, append)
    if original is None or original.digest != append.digest:
        stream = replica.reads.find(append.stream, receipt.id)
        stored = await _rows_at(replica, stream, receipt.first_offset, append.count)
        await _compare(replica, append.producer, append, stored)


async def check_held(
    replica: Replica, stamp: ProducerStamp, append: Append, original: AppendRecord | None
) -> None:
    """Raise OutOfOrderSequence unless the open transaction has the records of an accepted batch.

    `original` is the result of `find_batch` from before the batch was submitted.
    """
    original = original or replica.producers.find_batch(stamp, append)
    if original is None or original.digest == append.digest:
        return
    stored: list[Row] = []
    if (body := replica.open_transactions.find_body(stamp, append.stream)) is not None:
        stored = await _decode(replica, body)
    elif (staged := replica.open_transactions.find_staged(stamp, append.stream)) is not None:
        stored = await _rows_at(replica, *staged, append.count)
    await _compare(replica, stamp, append, stored)


async def _rows_at(replica: Replica, stream: Stream, offset: int, count: int) -> list[Row]:
    """Return those records of the batch at `offset` that the stream still has."""
    with suppress(OffsetTrimmed):
        for batch in await replica.reads.batches(stream, offset, 1):
            offsets, rows = await replica.reads.decoder.run(HEAVY, batch.rows)
            return [
                row for at, row in zip(offsets, rows, strict=True) if offset <= at < offset + count
            ]
    return []


async def _decode(replica: Replica, body: bytes) -> list[Row]:
    return await replica.reads.decoder.run(HEAVY, partial(_rows_of, body))


def _rows_of(body: bytes) -> list[Row]:
    return decode_rows(decompress(CODEC_KAFKA, body, BODY_BYTES_MAX))


async def _compare(
    replica: Replica, stamp: ProducerStamp, append: Append, stored: list[Row]
) -> None:
    def is_equal() -> bool:
        return _without_timestamps(_rows_of(append.body)) == _without_timestamps(stored)

    if not await replica.reads.decoder.run(HEAVY, is_equal):
        raise OutOfOrderSequence(
            f"sequence {stamp.sequence} was used for other records, so these were not stored:"
            " send them with a new producer"
        )


def _without_timestamps(rows: Iterable[Row]) -> list[object]:
    return [row[:3] for row in rows]
