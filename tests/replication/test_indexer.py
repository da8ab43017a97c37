"""The indexer: what it builds, when it pauses, and what it abandons."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from cute_logger.replication.runtime import clock
from cute_logger.replication.state.commands import CreateIndex, CreateStream, DeleteStream
from cute_logger.replication.streams.indexes import indexer
from cute_logger.replication.streams.indexes.files import KEY
from cute_logger.replication.streams.indexes.tree_content import (
    CHECK_PAUSE_S,
    PART_ENTRIES,
    TreeContent,
)
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches.record import Record
from cute_logger.storage.errors import DamagedBatch
from cute_logger.storage.indexes.sorted_runs import split_entries
from cute_logger.storage.indexes.tree_entries import entry
from cute_logger.storage.indexes.value_tree import NoRoom, ValueIndex
from cute_logger.storage.indexes.values import encode, text_value
from support.indexed import Indexed, NoDamages

pytestmark = pytest.mark.slow

ONE = SearchRequest(eq=b"k1")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Indexed]:
    node = Indexed(str(tmp_path))
    node.create()
    yield node
    node.crash()


def fill(node: Indexed, count: int) -> None:
    for number in range(count):
        node.append(Record(b"v" * 50, b"k%d" % (number % 5)))


def tree(node: Indexed, name: str = "i") -> TreeContent:
    found = node.indexer.tree(node.stream, node.stream.indexes[name].id)
    assert found is not None
    return found


def entries(node: Indexed) -> int:
    opened = tree(node).tree
    assert opened is not None
    everything = opened.find(
        b"\1", b"\xff", offsets=range(10**9), count_max=10**6, visits_max=10**6
    )
    return len(everything.hits)


@pytest.mark.parametrize("count", [0, 1, 7, 8, 100, 1000])
def test_runs_are_merged_in_parts(count: int) -> None:
    entries = [b"%04d" % (number * 7919 % 1009) for number in range(count)]
    runs = [sorted(entries[start : start + 30]) for start in range(0, count, 30)]
    parts = list(split_entries(runs, 50))
    assert [is_last for _, is_last in parts] == [False] * (len(parts) - 1) + [True]
    assert [entry for part, _ in parts for entry in part] == sorted(entries)
    assert max(len(part) for part, _ in parts) <= 100


@pytest.mark.parametrize("length", [10, 1000, 2000])
def test_merge_parts_of_short_runs_are_bounded(length: int) -> None:
    """LMDB keeps the pages of its largest transaction; one with half of the entries used 300 MB."""
    rng = Random(length)
    runs = [sorted(rng.randbytes(8) for _ in range(length)) for _ in range(300_000 // length)]
    assert max(len(part) for part, _ in split_entries(runs, PART_ENTRIES)) <= 2 * PART_ENTRIES


def test_indexer_follows_appends(node: Indexed) -> None:
    fill(node, 20)
    node.define("i", "btree", "key")
    node.settle()
    info = node.indexer.describe("s", "i", node.stream.indexes["i"])
    assert (info.state, info.coverage, info.lag, info.records) == ("ready", 1.0, 0, 20)
    fill(node, 5)
    info = node.indexer.describe("s", "i", node.stream.indexes["i"])
    assert (info.state, info.lag) == ("ready", 5)
    node.settle()
    assert entries(node) == 25


def test_unreadable_index_folder_is_retried(
    node: Indexed, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cause may be too many open files, for example; the node keeps serving."""
    fill(node, 20)
    node.define("i", "btree", "key")
    node.crash()
    node.open()

    def fail(_: object) -> list[int]:
        raise OSError("Too many open files")

    monkeypatch.setattr(node.index_files, "clean", fail)
    node.settle()
    assert "Too many open files" in caplog.records[-1].reason
    monkeypatch.undo()
    node.settle()
    assert entries(node) == 20


def test_built_index_is_not_rebuilt(node: Indexed) -> None:
    fill(node, 20)
    node.define("i", "btree", "key")
    node.settle()
    node.crash()
    node.open()
    fill(node, 3)
    node.settle()
    assert tree(node).records == 3
    assert entries(node) == 23


def test_tree_built_from_other_records_is_not_trusted(
    node: Indexed, caplog: pytest.LogCaptureFixture
) -> None:
    """A cluster that lost committed records has different ones at the same offsets."""
    fill(node, 20)
    node.define("i", "btree", "key")
    node.settle()
    opened = tree(node).tree
    assert opened is not None
    opened.add([], 20, (1, 999))
    node.crash()
    node.open()
    node.settle()
    assert tree(node).records == 20
    assert entries(node) == 20
    opened = tree(node).tree
    assert opened is not None
    opened.add([], 30, (1, 999))
    node.crash()
    node.open()
    node.settle()
    assert entries(node) == 20
    assert sum("rebuilding unusable index" in record.message for record in caplog.records) == 2


def test_indexer_pauses_while_disk_space_is_low(node: Indexed) -> None:
    node.is_short = True
    fill(node, 20)
    node.define("i", "btree", "key")
    node.settle()
    assert node.indexer.tree(node.stream, 1).tree is None  # type: ignore[union-attr]
    assert node.find("i", ONE) == [1, 6, 11, 16]
    node.is_short = False
    node.settle()
    assert entries(node) == 20


def test_a_full_disk_is_waited_out(
    node: Indexed, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fill(node, 20)
    node.define("i", "btree", "key")
    add = ValueIndex.add

    def full(*arguments: object) -> None:
        raise NoRoom("No space left on device")

    monkeypatch.setattr(ValueIndex, "add", full)
    node.settle()
    assert node.find("i", ONE) == [1, 6, 11, 16]
    assert sum("cannot write index" in record.message for record in caplog.records) == 1
    monkeypatch.setattr(ValueIndex, "add", add)
    node.settle()
    assert entries(node) == 20


def test_obsolete_index_files_are_removed(node: Indexed, tmp_path: Path) -> None:
    fill(node, 20)
    node.define("i", "btree", "key")
    node.define("j", "bloom", "header:h")
    node.settle()
    assert sorted(os.listdir(tmp_path / "0000000001")) == ["0000000001", "0000000002"]
    node.define("i", "btree", "header:h")
    node.drop("j")
    node.settle()
    assert os.listdir(tmp_path / "0000000001") == ["0000000003"]
    node.crash()
    (tmp_path / "0000000007" / "0000000001").mkdir(parents=True)
    (tmp_path / "0000000001" / "0000000009").mkdir()
    node.open()
    node.settle()
    assert os.listdir(tmp_path) == ["0000000001"]
    assert os.listdir(tmp_path / "0000000001") == ["0000000003"]
    node.applied(DeleteStream("s", 1))
    node.applied(CreateStream("s", {}, 1))
    node.settle()
    assert not (tmp_path / "0000000001").exists()


def test_a_tree_that_lost_an_entry_is_built_again(
    node: Indexed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cute_logger.replication.streams.indexes.tree_content.CHECK_VISITS", 10)
    fill(node, 60)
    node.define("i", "btree", "key")
    node.settle()
    whole = node.find("i", ONE)
    opened = tree(node).tree
    assert opened is not None
    with opened._env.begin(write=True) as transaction:
        assert transaction.delete(entry(encode(text_value(b"k1")), whole[-1]))
    fill(node, 5)
    node.settle()
    assert node.find("i", ONE) == [*whole[:-1], 61], "nobody has looked since"
    node.now += CHECK_PAUSE_S
    node.settle()
    assert node.find("i", ONE) == [*whole, 61]
    assert entries(node) == 65


def test_a_damaged_filter_is_built_again(node: Indexed, tmp_path: Path) -> None:
    fill(node, 60)
    node.define("j", "bloom", "key")
    node.settle()
    folder = tmp_path / "0000000001" / "0000000001"
    filters = sorted(folder.glob("*.bloom"))
    assert len(filters) == len(node.stream.segments) - 1
    filters[2].write_bytes(b"CUTEBLM1 and nothing else")
    node.crash()
    node.open()
    node.settle()
    nobody = SearchRequest(eq=b"nobody")
    assert node.find("j", nobody, limit=50) == []
    node.settle()
    before = node.searches.counts.skipped
    assert node.find("j", nobody, limit=50) == []
    assert node.searches.counts.skipped - before == len(filters)


def test_absent_keys_skip_nearly_all_segments(node: Indexed) -> None:
    fill(node, 300)
    keys = [b"nobody%d" % number for number in range(50)]
    for key in keys:
        assert node.find_key(key) is None
    node.turn(1000)
    counts = node.searches.counts
    looked_at, skipped = counts.looked_at, counts.skipped
    for key in keys:
        assert node.find_key(key) is None
    share = (counts.skipped - skipped) / (counts.looked_at - looked_at)
    assert share >= 0.98
    assert counts.looked_at - looked_at >= 50 * (len(node.stream.segments) - 1) * 0.98
    node.crash()
    node.open()
    node.settle()
    content = node.indexer.filters(node.stream, KEY)
    assert content is not None
    assert content.is_ready


def test_index_that_keeps_failing_is_reported_as_stalled(
    node: Indexed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(*arguments: object) -> None:
        raise RecursionError("too deep")

    fill(node, 20)
    node.define("i", "btree", "key")
    with monkeypatch.context() as patch:
        patch.setattr(ValueIndex, "add", failing)
        node.turn(40)
    (stalled,) = node.indexer.stalled_work()
    assert (stalled.stream, stalled.reason) == ("s", "i: RecursionError: too deep")
    node.settle()
    assert not list(node.indexer.stalled_work())


def test_damaged_stream_pauses_only_its_own_index(
    node: Indexed, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.applied.machine.cache.resize(0)
    node.applied(CreateStream("damaged", {}, 1), CreateIndex("damaged", "i", "btree", "key", 1))
    node.applied.append(b"v", stream="damaged")
    fill(node, 20)
    damaged, read, reports = node.applied.machine.streams["damaged"], node.files.read, []

    def read_unless_damaged(stream_id: int, offset: int, bytes_max: int):
        if stream_id == damaged.id:
            raise DamagedBatch("0.log", 0, "wrong checksum", base_offset=0, offset=offset)
        return read(stream_id, offset, bytes_max)

    monkeypatch.setattr(clock, "now", lambda: node.now)
    monkeypatch.setattr(indexer, "AGAIN_S", 1000)
    monkeypatch.setattr(node.files, "read", read_unless_damaged)
    monkeypatch.setattr(NoDamages, "report", lambda self, stream_id, _: reports.append(stream_id))
    node.settle()
    node.define("i", "btree", "key")
    node.settle()
    assert reports == [damaged.id]
    assert node.indexer.describe("s", "i", node.stream.indexes["i"]).lag == 0

    monkeypatch.setattr(node.files, "read", read)
    node.now += indexer.AGAIN_S
    node.settle()
    assert node.indexer.describe("damaged", "i", damaged.indexes["i"]).state == "ready"


@pytest.mark.parametrize("is_open", [False, True])
def test_given_up_indexes_take_no_space_until_they_are_resumed(node, is_open: bool) -> None:
    fill(node, 20)
    node.define("i", "btree", "key")
    node.define("b", "bloom", "key")
    node.settle()
    if not is_open:
        node.crash()
        node.open()
    removal = node.indexer.give_up()
    node.indexer.poll(node.now, is_synced=False)
    assert removal.done()
    node.settle()
    assert os.listdir(node.folder) == []
    assert node.find("i", ONE) == node.find("b", ONE) == [1, 6, 11, 16]
    node.indexer.resume()
    node.settle()
    assert entries(node) == 20
    assert node.find("i", ONE) == node.find("b", ONE) == [1, 6, 11, 16]
