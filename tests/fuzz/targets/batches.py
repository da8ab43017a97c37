"""Fuzz batch parsing and store scans: `storage.batches.batch`, `storage.segments.store`."""

from __future__ import annotations

import struct

from crc32c import crc32c

from cute_logger.storage.batches.batch import (
    BATCH_HEADER_SIZE,
    NO_PRODUCER,
    Batch,
    batch_size,
    build_batch,
    parse_batch,
)
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.errors import CorruptBatch, IncompleteBatch
from cute_logger.storage.segments.store import Store
from fuzz.choices import Choices, edited, flipped
from fuzz.disk import Disk

_PATH = "/store"
_FIELDS = struct.Struct("<HBBIIIQqqQQQIQ16s")


def target(data: bytes) -> None:
    choices = Choices(data)
    match choices.below(4):
        case 0:
            _check(choices.rest())
        case 1:
            _check(forged(choices))
        case 2:
            whole = bytes(sound(choices, 0).data)
            _check_flip(whole, choices.below(8 * len(whole)))
        case 3:
            _check_store(choices)


def few_records(choices: Choices) -> list[Record]:
    return [
        Record(
            choices.binary() if choices.below(8) else None,
            choices.binary(8) if choices.flag() else None,
            {choices.text(4): choices.text(4)} if choices.below(4) == 0 else {},
            choices.below(1 << 62) if choices.flag() else None,
        )
        for _ in range(1 + choices.below(3))
    ]


def sound(choices: Choices, base_offset: int, chain: bytes = bytes(16)) -> Batch:
    records = few_records(choices)
    return build_batch(
        encode_records(records),
        count=len(records),
        base_offset=base_offset,
        timestamp=choices.below(1 << 16),
        max_timestamp=choices.below(1 << 16),
        producer_id=choices.below(9) if choices.flag() else None,
        chain=chain,
    )


def forged(choices: Choices) -> bytes:
    """Return a batch with arbitrary values in some fields, usually with a valid checksum."""
    whole = bytes(sound(choices, choices.below(4)).data)
    fields = list(_FIELDS.unpack_from(whole, 4))
    for _ in range(1 + choices.below(2)):
        at = choices.below(len(fields) - 1)
        bits = {"H": 16, "B": 8, "I": 32, "Q": 64, "q": 63}["HBBIIIQqqQQQIQ"[at]]
        fields[at] = choices.number() & ((1 << bits) - 1)
    body = whole[BATCH_HEADER_SIZE:]
    if choices.below(4) == 3:
        body = edited(body, choices)
        fields[3] = BATCH_HEADER_SIZE + len(body)
    rest = _FIELDS.pack(*fields) + body
    crc = crc32c(rest) ^ (choices.below(16) == 15)
    return struct.pack("<I", crc) + rest


def _check(data: bytes) -> None:
    """Check that parsing raises CorruptBatch, or gives a batch that matches its header."""
    try:
        batch = parse_batch(data)
    except CorruptBatch:
        return
    assert batch_size(data, 0) == batch.size == len(batch.data)
    try:
        records = batch.records()
    except CorruptBatch:
        return
    assert len(records) == batch.count
    if batch.span == batch.count:
        assert bytes(_built(batch).data) == bytes(batch.data)


def _built(batch: Batch) -> Batch:
    return build_batch(
        batch.body,
        count=batch.count,
        base_offset=batch.base_offset,
        timestamp=batch.timestamp,
        max_timestamp=batch.max_timestamp,
        term=batch.term,
        index=batch.index,
        producer_id=None if batch.producer_id == NO_PRODUCER else batch.producer_id,
        producer_epoch=batch.producer_epoch,
        sequence=batch.sequence,
        chain=batch.chain,
        codec=batch.codec,
        number=batch.number,
    )


def _check_flip(whole: bytes, bit: int) -> None:
    try:
        parse_batch(flipped(whole, bit))
    except CorruptBatch:
        return
    raise AssertionError("a flipped bit was not noticed")


def _check_store(choices: Choices) -> None:
    """Check that `Store.scan` finds the same batches as parsing them one by one."""
    parts = [bytes(sound(choices, at).data) for at in range(1 + choices.below(4))]
    if choices.flag():
        parts.insert(choices.below(len(parts) + 1), forged(choices))
    stream = b"".join(parts)
    if choices.flag():
        stream = edited(stream, choices)
    disk = Disk()
    disk.put(_PATH, stream)
    position, error = 0, ""
    wanted = []
    while position < len(stream) and not error:
        try:
            batch = parse_batch(stream, position)
        except CorruptBatch as bad:
            error = bad.reason if not isinstance(bad, IncompleteBatch) else "ends"
        else:
            wanted.append(bytes(batch.data))
            position += batch.size
    found, failure = _scanned(disk, choices.below(1 << 10))
    assert found == wanted
    assert bool(failure) == bool(error)


def _scanned(disk: Disk, chunk_bytes: int) -> tuple[list[bytes], str]:
    store = Store.open(disk, _PATH, is_durable=True)
    found = []
    try:
        for batches in store.scan(0, chunk_bytes):
            found += [bytes(batch.data) for batch in batches]
    except CorruptBatch as error:
        return found, error.reason
    return found, ""
