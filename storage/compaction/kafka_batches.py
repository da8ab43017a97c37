"""Removal of compacted records from batches stored in Kafka's format.

Kept records stay byte for byte, as in Kafka: native rows cannot hold a header that is not text or
that repeats. A compressed batch is compressed again.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from ..batches.batch import BODY_BYTES_MAX, Batch, build_batch
from ..batches.codec import CODEC_KAFKA
from ..batches.compression import cramjam, lz4, zstd
from ..batches.kafka import KAFKA_HEADER_SIZE, build_kafka_batch, records_in, stored_kafka_batch
from ..filesystem import Buffer
from .bitmap import WrongBitmap


def _gzip(plain: bytes) -> bytes:
    packer = zlib.compressobj(wbits=16 + zlib.MAX_WBITS)
    return packer.compress(plain) + packer.flush()


_PACK: Final[Mapping[int, Callable[[bytes], bytes]]] = MappingProxyType(
    {
        0: bytes,
        1: _gzip,
        2: lambda plain: bytes(cramjam().snappy.compress_raw(plain)),
        3: lambda plain: bytes(lz4().compress(plain)),
        4: lambda plain: bytes(zstd().compress(plain)),
    }
)


def filter_kafka_batch(batch: Batch, bitmap: Buffer, base_offset: int, chain: bytes) -> Batch:
    """Return a Kafka batch of the records that `bitmap` keeps, at least one.

    The batch begins at `base_offset`, and so covers a hole in front of it. Raises WrongBitmap if
    only part of an undecodable batch is to be kept.
    """
    hole = batch.base_offset - base_offset
    body = _filtered_body(batch.body, bitmap, hole)
    return build_batch(
        body,
        codec=CODEC_KAFKA,
        count=sum(bitmap),
        span=batch.span + hole,
        base_offset=base_offset,
        timestamp=batch.timestamp,
        max_timestamp=batch.max_timestamp,
        term=batch.term,
        index=batch.index,
        number=batch.number,
        chain=chain,
    )


def _filtered_body(body: Buffer, bitmap: Buffer, hole: int) -> bytes:
    batch = stored_kafka_batch(body)
    base_offset = batch.base_offset + hole
    if 0 not in bitmap:
        # Nothing is removed: only the base offset changes, which Kafka's checksum does not cover.
        return b"".join((base_offset.to_bytes(8, "big"), memoryview(body)[8:]))
    records = records_in(batch, BODY_BYTES_MAX)
    if records is None:
        raise WrongBitmap("bitmap keeps only part of a batch that cannot be decoded")
    kept = b"".join(record for record, stays in zip(records, bitmap, strict=True) if stays)
    packed, attributes = _PACK[batch.compression](kept), batch.attributes
    if KAFKA_HEADER_SIZE + len(packed) > BODY_BYTES_MAX:  # incompressible data grows slightly
        packed, attributes = kept, attributes - batch.compression
    return build_kafka_batch(
        packed,
        count=sum(bitmap),
        last_offset_delta=batch.last_offset_delta,
        base_timestamp=batch.base_timestamp,
        max_timestamp=batch.max_timestamp,
        base_offset=base_offset,
        attributes=attributes,
        producer=(batch.producer_id, batch.producer_epoch, batch.base_sequence),
    )
