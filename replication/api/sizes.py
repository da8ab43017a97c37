"""Refusal of records that exceed their stream's size limit, before they reach the log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ...storage.batches.batch import BATCH_BYTES_MAX, BODY_BYTES_MAX
from ...storage.batches.codec import CODEC_KAFKA, decompress
from ...storage.batches.record import decode_rows, header_counts, row_size
from ..errors import RecordTooLarge
from ..state.commands import AppendBatch, Command, Transact
from ..state.stream import Stream
from ..state.transactions import attribute_refusal

_DECODED_HEADERS_MAX: Final = 100_000
"""Maximum headers for which an append is decoded on the loop to identify the oversized record."""


def oversize_error(streams: Mapping[str, Stream], command: Command) -> RecordTooLarge | None:
    """Return the error for an append, or a transaction's first append, with an oversized record."""
    if isinstance(command, AppendBatch):
        stream = streams.get(command.stream)
        if stream is None or command.record_bytes_max <= stream.record_bytes_max:
            return None
        return _record_too_large(command, stream.record_bytes_max)
    for at, append in enumerate(command.appends if isinstance(command, Transact) else ()):
        refusal = oversize_error(streams, append)
        if refusal is not None:
            attribute_refusal(refusal, "appends", at)
            return refusal
    return None


def _record_too_large(append: AppendBatch, limit_bytes: int) -> RecordTooLarge:
    if append.codec == CODEC_KAFKA and append.record_bytes_max > BATCH_BYTES_MAX:
        detail = (
            "the batch is too large when decompressed: a topic that is compacted or has a secondary"
            f" index accepts at most {BODY_BYTES_MAX} bytes of records per batch"
        )
        return RecordTooLarge(detail, limit_bytes=BODY_BYTES_MAX)
    if append.codec == CODEC_KAFKA:
        detail = (
            f"a Kafka batch of {append.record_bytes_max} bytes"
            f" exceeds max.message.bytes ({limit_bytes})"
        )
        return RecordTooLarge(detail, limit_bytes=limit_bytes)
    body, name = decompress(append.codec, append.body, BODY_BYTES_MAX), "a record"
    if sum(header_counts(body)) <= _DECODED_HEADERS_MAX:
        sizes = list(map(row_size, decode_rows(body)))
        name = f"records[{sizes.index(max(sizes))}]"
    return RecordTooLarge(
        f"{name} has {append.record_bytes_max} bytes of key, value and headers,"
        f" which exceeds max.message.bytes ({limit_bytes})",
        limit_bytes=limit_bytes,
    )
