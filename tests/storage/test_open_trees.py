"""Trees beyond the limit of open ones are closed and reopened without losing data."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cute_logger.storage.indexes.open_trees import OpenTrees
from cute_logger.storage.indexes.tree_entries import entry
from cute_logger.storage.indexes.value_tree import BadIndex, ValueIndex

pytestmark = pytest.mark.slow

VALUE = b"\5v\0\0"


@pytest.fixture(params=[False, True], ids=["synced", "back-fill"])
def trees(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[ValueIndex]]:
    shared = OpenTrees(2)
    opened = [
        ValueIndex.open(f"{tmp_path}/{number}", b"me", backfill=request.param, trees=shared)
        for number in range(6)
    ]
    yield opened
    for tree in opened:
        tree.close()


def add(tree: ValueIndex) -> None:
    tree.add([entry(VALUE, tree.through)], tree.through + 1, (1, 1))


def count(tree: ValueIndex) -> int:
    found = tree.find(VALUE, b"\6", offsets=range(1000), count_max=1000, visits_max=1000)
    assert len(found.hits) == found.through
    return found.through


def open_trees(folder: Path) -> int:
    links = {os.path.realpath(f"/dev/fd/{fd}") for fd in os.listdir("/dev/fd")}
    return sum(link.startswith(str(folder)) and link.endswith("data.mdb") for link in links)


def test_trees_are_written_and_read_within_the_bound(
    trees: list[ValueIndex], tmp_path: Path
) -> None:
    for turn in range(3):
        for tree in trees:
            add(tree)
            assert open_trees(tmp_path) == 2
        assert [count(tree) for tree in trees] == [turn + 1] * len(trees)
        assert open_trees(tmp_path) <= 3, "a reader leaves unsynced trees open"
    for tree in trees:
        tree.end_backfill()
        assert tree.check(tree.begin_check(), 1000)
    add(trees[0])
    trees[2].replace_with(trees[0])
    assert count(trees[2]) == 4


def test_reader_and_writer_suspend_each_others_trees(trees: list[ValueIndex]) -> None:
    with ThreadPoolExecutor(1) as writer:
        writing = writer.submit(lambda: [add(tree) for _ in range(20) for tree in trees])
        while not writing.done():
            for tree in reversed(trees):
                assert tree.through - 1 <= count(tree)
                assert tree.is_open
        writing.result()
    assert [count(tree) for tree in trees] == [20] * len(trees)


@pytest.mark.parametrize("damage", ["removed", "emptied"])
def test_suspended_tree_whose_file_has_changed_is_not_trusted(
    trees: list[ValueIndex], tmp_path: Path, damage: str
) -> None:
    for tree in trees:
        add(tree)
    if damage == "removed":
        shutil.rmtree(tmp_path / "0")
    else:
        os.truncate(tmp_path / "0" / "data.mdb", 0)
    with pytest.raises(BadIndex, match="cannot reopen"):
        add(trees[0])
    assert not trees[0].is_open
