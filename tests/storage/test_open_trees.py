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
def backfill(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture
def trees(tmp_path: Path, backfill: bool) -> Iterator[list[ValueIndex]]:
    yield from six_trees(tmp_path, backfill, OpenTrees(2))


@pytest.fixture
def few_writers(tmp_path: Path, backfill: bool) -> Iterator[list[ValueIndex]]:
    yield from six_trees(tmp_path, backfill, OpenTrees(6, writers_max=2))


def six_trees(folder: Path, backfill: bool, shared: OpenTrees) -> Iterator[list[ValueIndex]]:
    opened = [
        ValueIndex.open(f"{folder}/{number}", b"me", backfill=backfill, trees=shared)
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


def open_trees(folder: Path, name: str = "data.mdb") -> int:
    links = {os.path.realpath(f"/dev/fd/{fd}") for fd in os.listdir("/dev/fd")}
    return sum(link.startswith(str(folder)) and link.endswith(name) for link in links)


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
    read_while_writing(trees)


def read_while_writing(trees: list[ValueIndex]) -> None:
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


def test_few_trees_are_writable_and_all_stay_readable(
    few_writers: list[ValueIndex], tmp_path: Path
) -> None:
    assert open_trees(tmp_path, "lock.mdb") == 2
    for turn in range(1, 4):
        for tree in few_writers:
            add(tree)
            assert open_trees(tmp_path, "lock.mdb") == 2
        for tree in few_writers:
            with tree.read_cursor(waits=False) as (_, through):
                assert through == turn, "a look-up needs no worker thread"
            assert tree.check(tree.begin_check(), 1000)
    few_writers[0].end_backfill()
    few_writers[1].replace_with(few_writers[2])
    add(few_writers[1])
    assert count(few_writers[1]) == 4
    assert open_trees(tmp_path, "lock.mdb") <= 2


def test_searches_continue_while_trees_take_turns_writing(few_writers: list[ValueIndex]) -> None:
    read_while_writing(few_writers)


@pytest.mark.parametrize("victim", [0, 5], ids=["read-only", "writable"])
def test_tree_that_cannot_be_reopened_fails_alone(
    few_writers: list[ValueIndex], tmp_path: Path, victim: int
) -> None:
    for tree in few_writers:
        add(tree)
    (tmp_path / str(victim) / "data.mdb").unlink()
    for tree in few_writers[1:5]:
        add(tree)
        assert count(tree) == 2
    with pytest.raises(BadIndex):
        add(few_writers[victim])
    assert not few_writers[victim].is_open


def test_idle_writers_give_way_to_busy_ones(few_writers: list[ValueIndex], tmp_path: Path) -> None:
    for _ in range(10):
        add(few_writers[2])
        add(few_writers[3])
    assert [open_trees(tmp_path / name, "lock.mdb") for name in "23"] == [1, 1]
