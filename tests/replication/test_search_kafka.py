"""Searches in batches from Kafka's clients."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.replication.model.types import RequestedTerm
from cute_logger.replication.streams.indexes import uncommitted_entries
from cute_logger.replication.streams.search.query_pages import QueryRequest
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches import kafka
from cute_logger.storage.batches.kafka import KAFKA_HEADER_SIZE, UNREADABLE
from cute_logger.storage.batches.record import Record
from support.indexed import Indexed
from support.kafka_batches import PACKED, forged, kafka_batch

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Indexed]:
    node = Indexed(str(tmp_path))
    node.create(**{"segment.bytes": 1 << 20})
    node.define("key", "btree", "key")
    node.settle()
    yield node
    node.crash()


def compressed(data: bytes, compression: int) -> bytes:
    if not compression:
        return data
    records = PACKED[compression](data[KAFKA_HEADER_SIZE:])
    return forged(data, records=records, attributes=compression)


@pytest.mark.parametrize("compression", [0, *PACKED])
@pytest.mark.parametrize("size", [10, 25, 100])
def test_highly_compressed_batch_is_searched_before_it_is_indexed(
    node: Indexed, compression: int, size: int
) -> None:
    count = (
        uncommitted_entries.STEP_BYTES // 40
    )  # values of 25 bytes fit a step only in Kafka's format
    data = kafka_batch([(2**40, b"k%d" % number, b"v" * size, []) for number in range(count)])
    node.append_kafka(compressed(data, compression))
    assert node.first_match([[RequestedTerm(None, [(b"k7", "text")])]], -1) == 7
    assert node.find_key(b"k7") == 7
    assert node.find("key", SearchRequest(prefix=b"k777")) == [777]


@pytest.mark.parametrize("compression", [0, 3])
def test_only_the_hits_of_large_batches_are_decoded(
    node: Indexed, compression: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(3):
        data = kafka_batch([(1, b"k%d" % number, b"v" * 100, []) for number in range(1_000)])
        node.append_kafka(compressed(data, compression))
    node.settle()
    decoded, rows_of = [], kafka._rows_of

    def counting(batch: kafka.KafkaBatch, data: bytes, bytes_max: int) -> object:
        decoded.append(batch.count)
        return rows_of(batch, data, bytes_max)

    monkeypatch.setattr(kafka, "_rows_of", counting)
    assert node.find("key", SearchRequest(eq=b"k7")) == [7, 1_007, 2_007]
    assert node.find("key", SearchRequest(prefix=b"k999")) == [999, 1_999, 2_999]
    assert node.query(QueryRequest([[RequestedTerm("key", [(b"k0", "text")])]])) == [
        0,
        1_000,
        2_000,
    ]
    assert node.find_key(b"k500") == 2_500
    assert node.first_match([[RequestedTerm(None, [(b"k8", "text")])]], 8) == 1_008
    assert sum(decoded) == 11


@pytest.mark.parametrize("on", [f"header:{UNREADABLE}", f"header:{UNREADABLE}[]"])
def test_a_batch_with_one_undecodable_record_has_only_placeholders(node: Indexed, on: str) -> None:
    data = kafka_batch([(1, b"k", b"v", [])] * 20)
    node.append_kafka(forged(data, records=data[KAFKA_HEADER_SIZE:-1]))
    node.settle()
    assert node.find_key(b"k") is None
    node.define("bad", "btree", on)
    node.settle()
    assert node.find("bad", SearchRequest(eq=b"records"), limit=1) == [*range(20)]


@pytest.mark.parametrize("kind", ["btree", "bloom"])
@pytest.mark.parametrize("on", ["key", "header:h", "header:h[]", "value:/a", "value:/a/*"])
def test_a_condition_meets_placeholders_by_scan_filter_and_tree(
    node: Indexed, kind: str, on: str
) -> None:
    data = kafka_batch([(1, b"k", b"v", [])] * 20)
    node.append(Record(bytes(1 << 20)))
    node.append_kafka(forged(data, attributes=4))
    for _ in range(2):
        node.append(Record(bytes(1 << 20)))
    node.define("other", kind, on)
    for _ in "not indexed yet", "indexed":
        for index in "other", None:
            items = [[RequestedTerm(index, [(b"x", "text")])]]
            assert node.first_match(items, -1) == 1
            assert node.first_match(items, 20) is None
        node.settle()
        assert node.find("other", SearchRequest(eq=b"x")) == []
    if kind == "btree":
        assert node.find("other", SearchRequest(lt=b"x")) == []
