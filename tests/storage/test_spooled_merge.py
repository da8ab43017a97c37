"""The merge of many sources through a temporary file."""

from __future__ import annotations

import errno
import tracemalloc
from random import Random
from unittest import mock

import pytest

from cute_logger.storage import spooled_merge
from cute_logger.storage.errors import StorageError
from cute_logger.storage.spooled_merge import SpooledMerge
from support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(8))
def test_items_come_by_position_and_then_by_source(seed: int, monkeypatch) -> None:
    random = Random(seed)
    monkeypatch.setattr(spooled_merge, "CHUNK_BYTES", random.choice([1, 900, 1 << 16]))
    positions = sorted((random.randrange(40), random.randrange(2)) for _ in range(200))
    added = [(at, random.randrange(5), random.randbytes(random.randrange(400))) for at in positions]
    with SpooledMerge[int]() as merge:
        for position, source, item in sorted(added, key=lambda each: each[1]):
            merge.add(source, position, item)
        found = [(position, source, item) for source, position, item in merge.items()]
    assert found == sorted(added, key=lambda each: each[:2])


def test_source_keeps_its_order_if_its_positions_descend() -> None:
    with SpooledMerge[str]() as merge:
        for index, item in (5, b"a"), (3, b"b"), (4, b"c"):
            merge.add("only", (index, 0), item)
        assert [item for _, _, item in merge.items()] == [b"a", b"b", b"c"]


def test_large_items_of_different_sources_are_not_held_together() -> None:
    size = 1 << 20
    tracemalloc.start()
    try:
        with SpooledMerge[int]() as merge:
            for source in range(40):
                for index, length in enumerate([1, size, 1]):
                    merge.add(source, (index, 0), bytes(length))
            assert sum(len(item) for _, _, item in merge.items()) == 40 * (size + 2)
        assert tracemalloc.get_traced_memory()[1] < 10 * size
    finally:
        tracemalloc.stop()


def test_full_temporary_folder_is_named() -> None:
    with mock.patch.object(spooled_merge, "TemporaryFile") as create:
        create.return_value.write.side_effect = OSError(errno.ENOSPC, "No space left on device")
        with pytest.raises(StorageError, match=r"No space.*TMPDIR"), SpooledMerge[int]() as merge:
            merge.add(0, (0, 0), bytes(1 << 20))
