"""A search's work is bounded by decompressed size, and ranges are exact for truncated values."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cute_logger.replication.model.types import RequestedTerm
from cute_logger.replication.streams.indexes.tree_content import value_extractor
from cute_logger.replication.streams.search.query_pages import QueryRequest
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches import codec, kafka
from cute_logger.storage.batches.codec import CODEC_ZSTD
from cute_logger.storage.batches.kafka import KAFKA_HEADER_SIZE
from cute_logger.storage.batches.record import Record, StoredRecord
from cute_logger.storage.indexes import values
from support.indexed import Indexed, drive
from support.kafka_batches import PACKED, forged, kafka_batch

pytestmark = pytest.mark.slow

MIB = 1 << 20


class Metered(Indexed):
    """Records the most bytes parsed or decompressed in one step, on the event loop and in jobs."""

    parses = 0
    _parsed = _unpacked = 0
    on_loop_max = job_parsed_max = job_unpacked_max = unpacked = 0

    def count_parse(self, size: int) -> None:
        self.parses += 1
        self._parsed += size

    def count_unpacking(self, size: int) -> None:
        self.unpacked += size
        self._unpacked += size

    def leave_loop(self) -> None:
        self.on_loop_max = max(self.on_loop_max, self._parsed + self._unpacked)
        self._parsed = self._unpacked = 0

    async def run(self, job: Callable[[], Any]) -> Any:
        self.leave_loop()
        result = job()
        self.job_parsed_max = max(self.job_parsed_max, self._parsed)
        self.job_unpacked_max = max(self.job_unpacked_max, self._unpacked)
        self._parsed = self._unpacked = 0
        return result

    def reset(self) -> None:
        self.parses = self._parsed = self._unpacked = self.unpacked = 0

    def page(self, asked: SearchRequest, cursor: str | None = None) -> tuple[list[int], str | None]:
        options = {"limit": 1000, "bytes_max": 8 * MIB, "cursor": cursor, "applied_index": 1}
        records, cursor = drive(self.searches.search(self.stream, "i", asked, **options))
        self.leave_loop()
        return [record.offset for record in records], cursor

    def pages(self, asked: SearchRequest) -> list[int]:
        offsets, cursor = self.page(asked)
        while cursor is not None:
            more, cursor = self.page(asked, cursor)
            offsets += more
        return offsets


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Metered]:
    node = Metered(str(tmp_path))
    node.create(**{"segment.bytes": 64 * MIB})
    inside = values._values_at_pointer

    def parse(parts: list[str], record: StoredRecord) -> Any:
        node.count_parse(len(record.value or b""))
        return inside(parts, record)

    def counted(unpack: Callable[..., bytes]) -> Callable[..., bytes]:
        def counting(*arguments: Any) -> bytes:
            plain = unpack(*arguments)
            node.count_unpacking(len(plain))
            return plain

        return counting

    monkeypatch.setattr(values, "_values_at_pointer", parse)
    monkeypatch.setattr(codec, "decompress_zstd", counted(codec.decompress_zstd))
    monkeypatch.setattr(kafka, "_records_of", counted(kafka._records_of))
    value_extractor.cache_clear()
    yield node
    value_extractor.cache_clear()
    node.crash()


def array(elements: Any) -> Record:
    return Record(json.dumps({"ids": list(elements)}, separators=(",", ":")).encode())


@pytest.mark.parametrize("is_descending", [False, True])
@pytest.mark.parametrize("asked", [{"prefix": b"id-"}, {"ge": b"id-", "lt": b"id."}])
def test_range_search_parses_an_array_once(
    node: Metered, asked: dict[str, bytes], is_descending: bool
) -> None:
    node.define("i", "btree", "value:/ids/*")
    for _ in range(3):
        node.append(array(f"id-{number}" for number in range(1_500)))
    node.settle()
    node.reset()
    found = node.pages(SearchRequest(**asked, is_descending=is_descending))
    assert found == ([2, 1, 0] if is_descending else [0, 1, 2])
    assert node.parses == 3


@pytest.mark.parametrize("is_indexed", [False, True])
@pytest.mark.parametrize(
    "asked", [SearchRequest(eq=b"7"), SearchRequest(ge=b"7", is_descending=True)]
)
def test_large_arrays_are_parsed_off_the_loop_in_bounded_jobs(
    node: Metered, asked: SearchRequest, is_indexed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("parts", "scan"):
        monkeypatch.setattr(f"cute_logger.replication.streams.search.{module}.JOB_COST", 200_000)
    node.append(*[array([7] * 5_000)] * 20)
    node.define("i", "btree", "value:/ids/*")
    if is_indexed:
        node.settle()
    node.reset()
    assert sorted(node.pages(asked)) == list(range(20))
    assert node.on_loop_max <= 64 << 10
    assert node.job_parsed_max <= 40_000


@pytest.mark.parametrize("is_descending", [False, True])
def test_scan_is_bounded_by_decompressed_bytes(node: Metered, is_descending: bool) -> None:
    for number in range(40):
        node.append(Record(bytes(MIB - 100), b"k%d" % (number % 39)), codec=CODEC_ZSTD)
    node.define("i", "btree", "key")
    asked = SearchRequest(eq=b"k0", is_descending=is_descending)
    assert node.page(asked)[1] is not None
    assert node.unpacked <= 12 * MIB
    assert sorted(node.pages(asked)) == [0, 39]
    query = QueryRequest([[RequestedTerm("i", [(b"k0", "text")])]], is_descending=is_descending)
    assert sorted(node.query(query)) == [0, 39]
    assert node.first_match(query.items, 0) == 39
    assert node.job_unpacked_max <= 3 * MIB


@pytest.mark.parametrize("is_kafka", [False, True])
def test_fetching_hits_is_bounded_by_decompressed_bytes(node: Metered, is_kafka: bool) -> None:
    data = kafka_batch([(1, b"hit", b"", []), (1, b"other", bytes(MIB - 200), [])])
    data = forged(data, records=PACKED[4](data[KAFKA_HEADER_SIZE:]), attributes=4)
    for _ in range(100):
        if is_kafka:
            node.append_kafka(data)
        else:
            node.append(Record(b"", b"hit"), Record(bytes(MIB - 200), b"other"), codec=CODEC_ZSTD)
    node.define("i", "btree", "key")
    node.settle()
    node.reset()
    assert len(node.page(SearchRequest(eq=b"hit"))[0]) <= 40
    assert node.pages(SearchRequest(eq=b"hit")) == list(range(0, 200, 2))
    assert node.job_unpacked_max <= 10 * MIB


# ---- the cut of long values

near_the_cut = st.builds(
    lambda head, tail: head + b"".join(tail),
    st.sampled_from([b"x" * 477, b"x" * 478, b"x" * 479, b"x" * 480, b"\0" * 239, b"\xff" * 479]),
    st.lists(st.sampled_from([b"\0", b"\1", b"x", b"\xff"]), max_size=3),
)


@contextmanager
def indexed_keys(keys: list[bytes]) -> Iterator[Indexed]:
    """Yield a node with each key three times: in the tree, in memory, and not indexed yet."""
    with tempfile.TemporaryDirectory() as folder:
        node = Indexed(folder)
        node.create()
        node.define("i", "btree", "key")
        for turns, compression in (20, 0), (1, 0), (0, CODEC_ZSTD):
            node.append(*[Record(b"v", key) for key in keys], codec=compression)
            node.turn(turns)
        try:
            yield node
        finally:
            node.crash()


@settings(max_examples=40)
@given(st.lists(near_the_cut, min_size=1, max_size=8), near_the_cut, near_the_cut)
@example([b"x" * 479], b"x" * 479, b"x" * 479 + b"\0z")
def test_bounds_and_prefixes_are_exact_around_the_cut(
    keys: list[bytes], low: bytes, high: bytes
) -> None:
    searches: list[tuple[dict[str, bytes], Callable[[bytes], bool]]] = [
        ({"ge": low, "lt": high}, lambda key: low <= key < high)
    ]
    for bound in (low, high, keys[0] + b"\0", keys[0][:-1]):
        searches += [
            ({"eq": bound}, bound.__eq__),
            ({"ge": bound}, bound.__le__),
            ({"lt": bound}, bound.__gt__),
            ({"prefix": bound}, lambda key, bound=bound: key.startswith(bound)),
        ]
    with indexed_keys(keys) as node:
        for terms, holds in searches:
            found = node.find("i", SearchRequest(**terms))
            assert sorted(found) == [at for at, key in enumerate(keys * 3) if holds(key)], terms
            assert node.find("i", SearchRequest(**terms, is_descending=True)) == found[::-1]


@pytest.mark.parametrize("turns", [0, 20])
def test_open_range_on_booleans_covers_both(node: Metered, turns: int) -> None:
    node.define("i", "btree", "value:")
    node.append(*[Record(each) for each in (b"true", b"null", b"false", b"0", b'""')])
    node.turn(turns)
    for bound, offsets in (
        ({"ge": b"false"}, [2, 0]),
        ({"ge": b"true"}, [0]),
        ({"lt": b"true"}, [2]),
        ({"lt": b"false"}, []),
        ({"ge": b"null"}, [1]),
    ):
        assert node.pages(SearchRequest(**bound)) == offsets
        assert node.pages(SearchRequest(**bound, is_descending=True)) == offsets[::-1]
