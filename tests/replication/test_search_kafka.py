"""Searches in batches from Kafka's clients."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.replication.indexes import newest
from cute_logger.replication.search.terms import Asked
from cute_logger.replication.types import AskedTerm
from cute_logger.storage.batches.kafka import KAFKA_HEADER_SIZE
from support.indexed import Indexed
from support.kafka_batches import PACKED, forged, kafka_batch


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
def test_a_batch_that_unpacks_to_much_is_found_before_it_is_indexed(
    node: Indexed, compression: int, size: int
) -> None:
    count = newest.STEP_BYTES // 40  # values of 25 bytes fit a step only in Kafka's format
    data = kafka_batch([(2**40, b"k%d" % number, b"v" * size, []) for number in range(count)])
    node.append_kafka(compressed(data, compression))
    assert node.first_match([[AskedTerm(None, [(b"k7", "text")])]], -1) == 7
    assert node.find_key(b"k7") == 7
    assert node.find("key", Asked(prefix=b"k777")) == [777]
