"""What a search reads and takes apart, and what it leaves alone."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.replication.search.fetched import Fetched
from cute_logger.replication.search.parts import MATCH_BYTES
from cute_logger.replication.search.query import Term
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.indexes.values import source_of, text
from support.indexed import Indexed, drive


class Counting(Indexed):
    """Counts the batches that are read."""

    reads = 0

    async def batches(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        self.reads += 1
        return await super().batches(stream, offset, bytes_max)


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
    fetched = Fetched(node.stream, node)
    found = [drive(fetched.get(hits, number, 100 - number)) for number in range(100)]
    assert [each and each.offset for each in found] == hits
    assert node.reads == 2


def test_large_records_are_held_a_few_at_a_time(node: Counting) -> None:
    size = MATCH_BYTES // 4
    for _ in range(20):
        node.append(Record(b"x" * size))
    hits = [offset * 7 % 20 for offset in range(20)]
    fetched = Fetched(node.stream, node)
    for number, hit in enumerate(hits):
        found = drive(fetched.get(hits, number, 20))
        assert found is not None
        assert found.offset == hit
        assert node.reads <= number + 4
    assert node.reads == 20


@pytest.mark.parametrize("length", [3, 40, 300, 70_000])
def test_a_key_is_not_looked_for_where_a_longer_one_is(length: int) -> None:
    key = b"k" * length
    term = Term(source_of("key"), [text(key)])
    assert term.may_be_in(encode_records([Record(b"v", key)]))
    assert not term.may_be_in(encode_records([Record(b"v", key + b"0")]))
