"""The batches that a search reads and decodes, and those that it skips."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.search import record_loader as fetching
from cute_logger.replication.streams.search.parts import MATCH_BYTES
from cute_logger.replication.streams.search.query import Term
from cute_logger.replication.streams.search.record_loader import RecordCache, RecordLoader
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import Record, StoredRecord, encode_records
from cute_logger.storage.indexes.values import parse_source, text_value
from support.indexed import Indexed, drive

pytestmark = pytest.mark.slow


class Counting(Indexed):
    """Counts the batches that are read."""

    reads = 0
    jobs = 0
    has_memory = True

    def cached(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        found = super().cached(stream, offset, bytes_max) if self.has_memory else []
        self.reads += bool(found)
        return found

    def read_file(self, stream: Stream, offset: int) -> list[Batch]:
        self.reads += 1
        return super().read_file(stream, offset)

    async def run(self, job):
        self.jobs += 1
        return job()


def get(fetched: RecordLoader, hits: list[int], number: int) -> StoredRecord | None:
    if hits[number] not in fetched.records:
        drive(fetched.load(hits[number:]))
    found = fetched.records[hits[number]]
    return found and found[0]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Counting]:
    node = Counting(str(tmp_path))
    node.create()
    yield node
    node.crash()


def test_a_batch_is_read_once_for_all_its_hits(node: Counting) -> None:
    for _ in range(2):
        node.append(*[Record(b"%d" % number) for number in range(50)])
    hits = [99 - offset for offset in range(100)]
    fetched = RecordLoader(node.stream, node, RecordCache())
    found = [get(fetched, hits, number) for number in range(100)]
    assert [each and each.offset for each in found] == hits
    assert node.reads == 2


def test_large_records_are_held_a_few_at_a_time(node: Counting) -> None:
    size = MATCH_BYTES // 4
    for _ in range(20):
        node.append(Record(b"x" * size))
    hits = [offset * 7 % 20 for offset in range(20)]
    fetched = RecordLoader(node.stream, node, RecordCache())
    for number, hit in enumerate(hits):
        found = get(fetched, hits, number)
        assert found is not None
        assert found.offset == hit
        assert node.reads <= number + 4
    assert node.reads == 20


@pytest.mark.parametrize("length", [3, 40, 300, 70_000])
def test_byte_search_does_not_match_a_longer_key(length: int) -> None:
    key = b"k" * length
    term = Term(parse_source("key"), [text_value(key)])
    assert term.may_be_in(encode_records([Record(b"v", key)]))
    assert not term.may_be_in(encode_records([Record(b"v", key + b"0")]))


def test_scattered_records_are_loaded_in_one_job_then_cached(node: Counting) -> None:
    for _ in range(50):
        node.append(Record(b"a"), Record(b"b"))
    node.has_memory, cache, hits = False, RecordCache(), list(range(0, 100, 2))

    def load() -> list[bytes | None]:
        fetched = RecordLoader(node.stream, node, cache)
        return [(each := get(fetched, hits, number)) and each.value for number in range(50)]

    assert load() == load() == [b"a"] * 50
    assert (node.reads, node.jobs) == (50, 1)
    node.trim(20)
    assert load() == [None] * 10 + [b"a"] * 40
    assert node.reads == 50
    node.applied.machine.cache.forget_replaced(node.stream.id, 0)
    load()
    assert node.reads == 90, "compaction may have removed any of them"


def test_record_cache_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr(fetching, "CACHE_BYTES", 100_000)
    cache, record = RecordCache(), StoredRecord(0, 0, None, b"", {})
    cache.store(1, {0: (record, 0), 1: (record, 1_000)}, 0)
    assert [*cache.get(1, [0, 1], 0)] == [0], "a large one is not kept"
    for offset in range(2, 1_000):
        cache.store(1, {offset: (record, 0)}, 0)
        assert cache.get(1, [0], 0), "one that is used stays"
    assert 50 < len(cache.get(1, range(1_000), 0)) < 200
    assert not cache.get(2, range(1_000), 0)
