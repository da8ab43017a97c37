"""Small batches that are parsed, joined or bundled together give what each gives alone."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from crc32c import crc32c

from cute_logger.storage.batches.batch import (
    BATCH_HEADER_SIZE,
    VIEW_BYTES_MIN,
    Batch,
    build_batch,
    parse_batch,
    size_of,
)
from cute_logger.storage.batches.bundle import parse_bundle
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_ZSTD, compress
from cute_logger.storage.batches.record import encode_rows, encode_sparse_rows
from cute_logger.storage.batches.runs import RUN_BYTES_MAX, join_runs
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.segments.store import parse_all
from support.kafka_batches import kafka_batch
from support.seeds import seeds

pytestmark = pytest.mark.slow

ALL = 1 << 30
ROW = (None, b"value", None, None)


def single(offset: int, body: bytes = encode_rows([ROW]), **fields: Any) -> Batch:
    fields = {"count": 1, "timestamp": 1_000 + offset, "max_timestamp": 9_000} | fields
    return build_batch(body, base_offset=offset, **fields)


def mixed(random: Random) -> list[Batch]:
    """Return consecutive batches of several terms; most are tiny, and a few of each other kind."""
    batches = [single(0)]
    codec, compressed = compress(CODEC_ZSTD, encode_rows([(None, bytes(500), None, None)]))
    rare = [
        {"body": compressed, "codec": codec},
        {"body": kafka_batch(), "codec": CODEC_KAFKA, "count": 3},
        {"body": encode_sparse_rows([(*ROW, 1)]), "span": 3},
        {"body": encode_rows([]), "count": 0, "span": 2},
        {"body": encode_rows([(None, bytes(3_000), None, None)])},
    ]
    for number in range(400):
        choices = [None, b"", b"k"], [None, random.randbytes(9)], [None, {"h": "é"}], [None, 0, 192]
        rows = [tuple(map(random.choice, choices)) for _ in range(random.choice([1, 1, 3]))]
        tiny = {"body": encode_rows(rows), "count": len(rows)}
        fields = random.choice(rare) if random.random() < 0.05 else tiny
        batches.append(single(batches[-1].next_offset, term=number // 70, **fields))
    return batches


def stored(batches: list[Batch]) -> bytes:
    return b"".join(batch.data for batch in batches)


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("seed", seeds(3))
def test_joined_runs_keep_records_terms_and_sizes(seed: int, step: int) -> None:
    def contents(batches: list[Batch]) -> list[object]:
        return [(batch.term, record) for batch in batches for record in batch.records()]

    batches = mixed(Random(seed))
    assert parse_all(stored(batches)) == (batches, size_of(batches), None)
    joined = [*join_runs(batches[::step], ALL, is_down=step < 0)][::step]
    assert len(joined) < len(batches) / 3
    assert contents(joined) == contents(batches)
    assert sum(batch.overhead + len(batch.body) for batch in joined) == size_of(batches)


def test_runs_are_bounded() -> None:
    batches = [*map(single, range(2_000))]
    assert max(batch.size for batch in join_runs(batches, ALL)) <= RUN_BYTES_MAX
    first, *rest = join_runs(batches, size_of(batches[:10]))
    assert (first.count, rest) == (10, batches[10:])


@pytest.mark.parametrize(
    "last",
    [
        single(5, b"\xc1"),
        single(5, encode_rows([ROW, ROW])),
        single(5, timestamp=2**32),
        single(6),
    ],
    ids=["undecodable", "wrong count", "weeks later", "after a gap"],
)
def test_run_with_an_unusual_batch_is_not_joined(last: Batch) -> None:
    batches = [*map(single, range(5)), last]
    assert [*join_runs(batches, ALL)] == batches


@pytest.mark.parametrize("seed", seeds(3))
def test_bundle_is_the_stored_bytes_of_the_wanted_batches(seed: int) -> None:
    random = Random(seed)
    batches, bundled = mixed(random), 0
    for at in range(len(batches)):
        start, bytes_max = batches[at].base_offset + random.randrange(5), random.randrange(3_000)
        offsets, wanted = range(start, start + random.randint(1, 30)), []
        for batch in batches[at:]:
            if batch.codec == CODEC_KAFKA or not batch.is_dense or batch.size > 3_000:
                break
            if batch.next_offset > start:
                if batch.base_offset >= offsets.stop or size_of([*wanted, batch]) > bytes_max:
                    break
                wanted.append(batch)
        bundle = parse_bundle(stored(batches[at:]), batches[at].base_offset, offsets, bytes_max)
        assert (bundle.data if bundle else b"") == stored(wanted)
        if bundle:
            bundled += 1
            assert (bundle.base_offset, bundle.size) == (wanted[0].base_offset, size_of(wanted))
            assert bundle.next_offset == wanted[-1].next_offset
    assert bundled > len(batches) / 2


def test_any_damaged_or_missing_byte_ends_the_batches_before_it() -> None:
    batches = [*map(single, range(40))]
    good, whole = stored(batches[:3]), stored(batches)
    assert batches[3].size > BATCH_HEADER_SIZE
    for at in range(len(good), len(good) + batches[3].size):
        for chunk in whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :], whole[:at]:
            assert parse_all(chunk)[0] == batches[:3]
            assert parse_bundle(chunk, 0, range(40), ALL).data == good
    assert parse_bundle(whole, 1, range(1, 40), ALL) is None, "the offset index was wrong"


def test_damage_at_any_position_among_large_and_small_batches_is_reported() -> None:
    sizes = [VIEW_BYTES_MIN, 10, VIEW_BYTES_MIN, VIEW_BYTES_MIN, 10]
    batches = [single(at, Random(at).randbytes(size)) for at, size in enumerate(sizes)]
    whole = stored(batches)
    for number, batch in enumerate(batches):
        start = size_of(batches[:number])
        for at in range(start, start + batch.size):
            damaged = whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :]
            found, end, error = parse_all(damaged)
            assert (found, end, error.position) == (batches[:number], start, start)


@pytest.mark.parametrize("size", [10, VIEW_BYTES_MIN])
def test_header_with_a_matching_checksum_is_judged_as_in_a_single_batch(size: int) -> None:
    good, refused = single(0, bytes(size)), 0
    for at in range(4, BATCH_HEADER_SIZE):
        for value in 0, 1, 2, 255:
            rest = good.data[4:at] + bytes([value]) + good.data[at + 1 :]
            changed = crc32c(rest).to_bytes(4, "little") + rest
            try:
                expected = [good, parse_batch(changed)]
            except CorruptBatch:
                expected, refused = [good], refused + 1
            assert parse_all(good.data + changed)[0] == expected
    assert refused > 30
