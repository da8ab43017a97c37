"""Both ways of inspecting a batch's body agree with a simple reference implementation."""

from __future__ import annotations

import struct
from typing import Any

import msgspec
import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.node.requests.problems import Problem
from cute_logger.node.requests.writes import appends
from cute_logger.node.requests.writes.appends import SentAppend
from cute_logger.node.requests.writes.contents import BatchSummary, summarize_batch
from cute_logger.replication.state.idempotency_keys import body_digest
from cute_logger.storage import build_batch
from cute_logger.storage.batches.record import decode_rows, encode_rows, row_size
from cute_logger.storage.errors import CorruptBatch

pytestmark = pytest.mark.slow


def plainly(body: bytes) -> BatchSummary | None:
    """The reference: decode, re-encode, compare, and inspect each record. None means refused."""
    try:
        rows = decode_rows(body)
    except CorruptBatch:
        return None
    stamps = [row[3] for row in rows if row[3] is not None]
    sizes = [row_size(row) for row in rows]
    if encode_rows(rows) != body or min(stamps, default=0) < 0:
        return None
    keyless = sum(row[0] is None for row in rows)
    headers = sum(len(row[2] or ()) for row in rows)
    return BatchSummary(max(sizes), max(stamps, default=None), body_digest(body), keyless, headers)


def found(body: bytes, count: int, max_timestamp: int = 0) -> BatchSummary | None:
    batch = build_batch(body, count=count, base_offset=0, timestamp=0, max_timestamp=max_timestamp)
    sent = SentAppend("s", bytes(batch.data))
    single = appends._single_append(sent)
    try:
        contents = summarize_batch(batch, 1 << 24)
    except Problem:
        assert single is None
        return None
    assert single in (None, appends._build_append(sent, batch, contents))
    return contents


@pytest.mark.parametrize("producer_id", [None, 7])
def test_single_record_is_accepted_only_with_a_header_that_the_general_checks_accept(
    producer_id: int | None,
) -> None:
    body = encode_rows([(b"key", b"value", None, None)])
    zeros = {"base_offset": 0, "timestamp": 0, "max_timestamp": 0}
    right = bytes(build_batch(body, count=1, producer_id=producer_id, **zeros).data)
    assert appends._single_append(SentAppend("s", right)) is not None
    assert appends._single_append(SentAppend("s", right[:-1] + b"\xc1")) is None
    assert appends._single_append(SentAppend("s", bytes(4) + right[4:])) is None
    for bit in range(8 * 4, 8 * 96):
        raw = bytearray(right)
        raw[bit // 8] ^= 1 << bit % 8
        raw[:4] = crc32c(raw[4:]).to_bytes(4, "little")
        sent = SentAppend("s", bytes(raw))
        if (single := appends._single_append(sent)) is not None:
            batch = appends._parse_batch(sent.raw)
            appends._check_header(batch)
            assert single == appends._build_append(sent, batch, summarize_batch(batch, 1 << 24)), (
                bit
            )


# ---- every way to write a record in msgpack


def length_forms(size: int, short: int | None, forms: dict[int, str]) -> list[bytes]:
    """Return the encodings of a length: within the type byte if it is small, or after that byte."""
    ways = [bytes([short | size])] if short is not None and size < short_end(short) else []
    return ways + [
        bytes([kind]) + struct.pack(">" + code, size)
        for kind, code in forms.items()
        if size < 1 << (8 * struct.calcsize(code))
    ]


def short_end(short: int) -> int:
    return 32 if short == 0xA0 else 16


def array_forms(size: int) -> list[bytes]:
    return length_forms(size, 0x90, {0xDC: "H", 0xDD: "I"})


def forms(value: Any) -> list[bytes]:
    """Return all encodings of `value`, the canonical ones first, and some nearly valid ones."""
    if value is None:
        return [b"\xc0"]
    if isinstance(value, bytes):
        lengths = length_forms(len(value), None, {0xC4: "B", 0xC5: "H", 0xC6: "I"})
        lengths += length_forms(len(value), 0xA0, {0xD9: "B", 0xDA: "H", 0xDB: "I"})
        return [length + value for length in lengths]
    if isinstance(value, str):
        text = value.encode()
        lengths = length_forms(len(text), 0xA0, {0xD9: "B", 0xDA: "H", 0xDB: "I"})
        return [length + text for length in lengths]
    if isinstance(value, int):
        return number_forms(value)
    entries = b"".join(forms(name)[0] + forms(text)[0] for name, text in value.items())
    longer = [forms(name)[-1] + forms(text)[-1] for name, text in value.items()]
    lengths = length_forms(len(value), 0x80, {0xDE: "H", 0xDF: "I"})
    twice = length_forms(2 * len(value), 0x80, {0xDE: "H"})[0] + 2 * entries
    return [*(each + entries for each in lengths), lengths[0] + b"".join(longer), twice]


def number_forms(value: int) -> list[bytes]:
    ways = [struct.pack("b", value)] if -32 <= value < 128 else []
    kinds = {0xCC: "B", 0xCD: "H", 0xCE: "I", 0xCF: "Q", 0xD0: "b", 0xD1: "h", 0xD2: "i"}
    for kind, code in (kinds | {0xD3: "q", 0xCB: "d"}).items():
        try:
            ways.append(bytes([kind]) + struct.pack(">" + code, value))
        except struct.error:
            continue
    return ways


sizes = st.sampled_from([0, 1, 15, 16, 31, 32, 100, 255, 256, 300, 65_535, 65_536])
binaries = st.one_of(st.binary(max_size=40), sizes.map(bytes))
stamps = st.one_of(
    st.integers(0, 300),
    st.integers(0, 63).map(lambda bits: 1 << bits).filter(lambda stamp: stamp < 1 << 63),
    st.integers(-5, 2**63 - 1),
)
headers = st.dictionaries(st.text(max_size=20), st.text(max_size=40), max_size=3)
bare = st.tuples(st.none(), binaries, st.none(), st.none())
keyed = st.tuples(binaries, binaries, st.none(), st.none())
full = st.tuples(
    st.none() | binaries, st.none() | binaries, st.none() | headers, st.none() | stamps
)
rows = st.one_of(*(st.lists(each, min_size=1, max_size=20) for each in (bare, keyed, full)))


@given(rows)
def test_both_body_scanners_agree_on_records(records: list[Any]) -> None:
    records = [(key, value, names or None, stamp) for key, value, names, stamp in records]
    body = encode_rows(records)
    newest = max((row[3] for row in records if row[3] is not None), default=0)
    assert found(body, len(records), max(0, newest)) == plainly(body)


@given(rows, st.data())
def test_body_is_accepted_only_in_canonical_encoding(records: list[Any], data: Any) -> None:
    """Some parts of the body use a non-canonical encoding."""
    parts = [array_forms(len(records))] + [
        part for row in records for part in (array_forms(4), *map(forms, row))
    ]
    odd = data.draw(st.sets(st.integers(0, len(parts) - 1), max_size=3))
    body = b"".join(
        data.draw(st.sampled_from(ways)) if at in odd else ways[0] for at, ways in enumerate(parts)
    )
    newest = max((row[3] for row in records if row[3] is not None), default=0)
    assert found(body, len(records), max(0, newest)) == plainly(body)


ROWS = [
    (None, b"value", None, None),
    (b"key", b"value", None, None),
    (None, bytes(300), None, None),
    (bytes(300), bytes(65_536), None, None),
    (b"key", b"value", {"name": "text"}, None),
    *((None, b"value", None, stamp) for stamp in (1, 200, 40_000, 70_000, 2**31, 2**40)),
]


@pytest.mark.parametrize("row", ROWS, ids=range(len(ROWS)))
@pytest.mark.parametrize("count", [1, 2, 16])
def test_every_non_canonical_record_encoding_is_refused(row: tuple[Any, ...], count: int) -> None:
    parts = [array_forms(count)] + [array_forms(4), *map(forms, row)] * count
    right = [ways[0] for ways in parts]
    newest = row[3] or 0
    assert b"".join(right) == msgspec.msgpack.encode([row] * count)
    assert found(b"".join(right), count, newest) == plainly(b"".join(right)) is not None
    for at, ways in enumerate(parts):
        for other in ways[1:]:
            body = b"".join([*right[:at], other, *right[at + 1 :]])
            assert found(body, count, newest) is None, other[:10]


@given(rows, st.data())
def test_both_body_scanners_refuse_a_malformed_body(records: list[Any], data: Any) -> None:
    body = bytearray(encode_rows(records))
    at = data.draw(st.integers(0, min(len(body), 60) - 1))
    body[at : at + data.draw(st.integers(0, 2))] = data.draw(st.binary(max_size=2))
    expected = plainly(bytes(body))
    newest = expected.max_timestamp if expected is not None else None
    count = len(decode_rows(body)) if expected is not None else len(records)
    assert found(bytes(body), count, newest or 0) == expected
