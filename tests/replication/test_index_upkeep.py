"""Secondary indexes: the size of a step, erasure, errors, and the files of released builds."""

from __future__ import annotations

import json
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cute_logger.replication.errors import Unreadable
from cute_logger.replication.model.types import RequestedTerm
from cute_logger.replication.state.commands import DeleteStream
from cute_logger.replication.streams.indexes import indexer
from cute_logger.replication.streams.indexes.filter_content import FilterContent
from cute_logger.replication.streams.indexes.tree_content import TreeContent, value_extractor
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches import codec
from cute_logger.storage.batches.codec import CODEC_ZSTD
from cute_logger.storage.batches.record import Record, StoredRecord
from cute_logger.storage.indexes import values
from cute_logger.storage.indexes.segment_filter import SegmentFilter
from cute_logger.storage.indexes.value_tree import BadIndex, ValueIndex
from support.builds import LEVEL_6, command_of
from support.indexed import Indexed

pytestmark = pytest.mark.slow

MIB = 1 << 20
DAY_MS = 24 * 3600 * 1000
SECRET = "gone@example.org"
KINDS = pytest.mark.parametrize("kind", ["btree", "bloom"])


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Indexed]:
    node = Indexed(str(tmp_path))
    node.create(**{"segment.bytes": MIB, "cleanup.policy": "compact"})
    value_extractor.cache_clear()
    yield node
    value_extractor.cache_clear()
    node.crash()


def record(value: Any, key: str | None = None) -> Record:
    return Record(json.dumps({"v": value}).encode(), key and key.encode())


def find(node: Indexed, value: Any, index: str = "i") -> list[int]:
    return node.find(index, SearchRequest(eq=json.dumps(value).encode()), limit=1000)


def first_match(node: Indexed, value: str, after: int = -1) -> int | None:
    return node.first_match([[RequestedTerm("i", [(value.encode(), "text")])]], after)


def state(node: Indexed, index: str = "i") -> str:
    return node.indexer.describe("s", index, node.stream.indexes[index]).state


def files(node: Indexed) -> list[Path]:
    return sorted(path for path in Path(node.folder).rglob("*") if path.is_file())


def size(node: Indexed) -> int:
    return sum(path.stat().st_size for path in files(node))


def has_secret(node: Indexed) -> bool:
    return any(SECRET.encode() in path.read_bytes() for path in files(node))


def restart(node: Indexed) -> None:
    node.crash()
    node.open()


def count_parses(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the offset of each record that a `value:` source parses."""
    offsets, inside = [], values._values_at_pointer

    def counting(parts: list[str], record: StoredRecord) -> Any:
        offsets.append(record.offset)
        return inside(parts, record)

    monkeypatch.setattr(values, "_values_at_pointer", counting)
    return offsets


# ---- the size of a step


@KINDS
def test_step_ends_inside_a_batch_of_arrays(
    node: Indexed, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = count_parses(monkeypatch)
    node.append(*[record([*range(500), -n]) for n in range(200)], codec=CODEC_ZSTD)
    node.seal()
    node.define("i", kind, "value:/v/*")
    steps = []
    for _ in range(40):
        node.turn()
        steps.append(len(parsed) - sum(steps))
    assert max(steps) * 500 <= 40_000
    assert (state(node), parsed) == ("ready", list(range(200)))
    restart(node)
    node.settle()
    assert [find(node, -n) for n in range(1, 200, 66)] == [[n] for n in range(1, 200, 66)]
    assert node.measures.derived_work_errors["index"] == 0


@KINDS
def test_step_is_bounded_by_decompressed_bytes(
    node: Indexed, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(20):
        node.append(Record(bytes(MIB // 2), b"%d" % number), codec=CODEC_ZSTD)
    node.seal()
    node.define("i", kind, "key")
    unpacked, unpack = [], codec.decompress_zstd
    monkeypatch.setattr(
        codec, "decompress_zstd", lambda *given: unpacked.append(1) or unpack(*given)
    )
    for _ in range(30):
        node.turn()
        assert len(unpacked) <= 2
        unpacked.clear()
    assert (state(node), node.find("i", SearchRequest(eq=b"19"))) == ("ready", [19])


@pytest.mark.real
@KINDS
@pytest.mark.parametrize("on", ["value:/v/*", "header:v[]"])
def test_values_of_one_large_array_are_not_all_held(node: Indexed, kind: str, on: str) -> None:
    elements = ["a"] * 60_000 + ["b"]
    large = record(elements) if "*" in on else Record(b"", None, {"v": json.dumps(elements)})
    node.append(large)
    node.seal()
    node.define("i", kind, on)
    tracemalloc.start()
    try:
        node.turn(10)
        assert (state(node), node.find("i", SearchRequest(eq=b"b"))) == ("ready", [0])
        assert tracemalloc.get_traced_memory()[1] < 100 * len(elements)
    finally:
        tracemalloc.stop()


def test_uncommitted_entries_of_all_trees_share_one_limit(
    node: Indexed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexer, "PENDING_BYTES_MAX", 100_000)
    monkeypatch.setattr(indexer, "PIECE_BYTES", 1)
    for batch in range(10):
        node.append(*[Record(b"", b"%400d" % (100 * batch + n)) for n in range(100)])
    ids = [node.define(f"i{number}", "btree", "key")[0].id for number in range(8)]
    for _ in range(250):
        node.turn()
        trees = [node.indexer.tree(node.stream, each) for each in ids]
        assert sum(len(run) for tree in trees for run in tree._runs) <= 300
    assert {state(node, name) for name in node.stream.indexes} == {"ready"}


def test_filter_is_sized_by_the_records_that_compaction_left(node: Indexed) -> None:
    for _ in range(5):
        node.append(*[Record(b"", b"%d" % (n % 10)) for n in range(2_000)])
    node.define("i", "bloom", "key")
    node.seal()
    node.settle()
    assert size(node) > 10_000
    node.compact(before_swap=node.settle)
    node.settle()
    assert size(node) < 200
    assert node.find("i", SearchRequest(eq=b"3")) == [9_993]


def test_filter_grows_with_the_distinct_elements_of_arrays(node: Indexed) -> None:
    for start in range(0, 5_000, 500):
        node.append(record([*range(start, start + 500), *[-1] * 2_000]))
    node.seal()
    node.define("i", "bloom", "value:/v/*")
    node.settle()
    assert size(node) < 30_000
    assert [find(node, value) for value in (0, 2_600, 4_999)] == [[0], [5], [9]]
    assert not any(find(node, value) for value in range(5_000, 5_050))
    assert node.searches.counts.skipped >= 48


# ---- erasure


def with_secret(node: Indexed, kind: str = "btree") -> None:
    node.define("i", kind, "value:/v")
    node.append(record(SECRET, "a"), record("stays", "b"))
    node.settle()
    node.append(record("new", "a"))
    node.settle()


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("removal", ["compaction", "trim"])
def test_removed_value_leaves_the_tree_within_a_day(
    node: Indexed, removal: str, restarts: bool
) -> None:
    with_secret(node)
    node.compact() if removal == "compaction" else node.trim(1)
    for _ in range(4):
        assert has_secret(node), "one record is not worth a rebuild yet"
        node.pass_time(DAY_MS // 4)
        if restarts:
            restart(node)
        node.settle()
    assert not has_secret(node)
    assert [path.name for path in files(node)] == ["data.mdb", "lock.mdb"]
    assert [find(node, each) for each in (SECRET, "stays", "new")] == [[], [1], [2]]
    inode = files(node)[0].stat().st_ino
    node.pass_time(2 * DAY_MS)
    node.settle()
    assert files(node)[0].stat().st_ino == inode, "nothing was removed since"


def test_tree_built_during_a_compaction_is_rebuilt_after_it(node: Indexed) -> None:
    node.append(record(SECRET, "a"), record("new", "a"))
    node.define("i", "btree", "value:/v")

    def wait() -> None:
        for _ in range(2):
            node.settle()
            node.pass_time(DAY_MS)

    node.compact(before_swap=wait)
    wait()
    assert not has_secret(node)


@pytest.mark.parametrize("turns", range(6))
@pytest.mark.parametrize("event", ["drop", "delete", "restart", "short disk"])
def test_interrupted_rebuild_leaves_no_files(node: Indexed, event: str, turns: int) -> None:
    with_secret(node)
    node.trim(1)
    node.pass_time(DAY_MS)
    node.turn(1 + turns)
    if event == "drop":
        node.drop("i")
    elif event == "delete":
        node.applied(DeleteStream("s", 1))
    elif event == "restart":
        restart(node)
    else:
        node.is_short = True
        node.turn()
        assert len(files(node)) == 2
        node.is_short = False
        node.now += indexer.RETRY_S_MAX
    node.settle()
    assert not has_secret(node)
    assert len(files(node)) == (0 if event in ("drop", "delete") else 2)


def test_tree_of_a_compacted_stream_stays_small_and_right(
    node: Indexed, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.define("i", "btree", "value:/v")
    sizes = []
    for number in range(4):
        node.append(*[record(f"{number}-{n}", f"k{n % 10}") for n in range(1_500)])
        node.settle()
        node.compact()
        for turn in range(20):  # appends and searches at each step of the rebuild
            offset = node.stream.next_offset
            node.append(record(f"{number}+{turn}", "k0"))
            node.turn()
            assert first_match(node, f"{number}+{turn}") == offset
            assert len(node.find("i", SearchRequest(prefix=b"%d" % number), limit=100)) == 11 + turn
            assert state(node) == "ready"
        node.settle()
        sizes.append(size(node))
    assert max(sizes) <= 64 << 10


def test_rebuilds_read_no_more_records_than_were_removed(
    node: Indexed, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = count_parses(monkeypatch)
    node.define("i", "btree", "value:/v")
    for number in range(20):
        node.append(*[record(n) for n in range(500)])
        node.trim(max(0, 500 * (number - 3)))
        node.turn(20)
    assert 10_000 < len(parsed) <= 10_000 + node.stream.log_start_offset


def test_filters_are_removed_with_their_segments(node: Indexed) -> None:
    node.define("i", "bloom", "key")
    for number in range(3):
        node.append(Record(b"", b"%d" % number))
        node.seal()
    node.settle()
    assert len(files(node)) == 3
    node.trim(2)
    node.settle()
    assert len(files(node)) == 1


# ---- errors


@pytest.fixture
def failures(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make the value "poison" raise in `value:` sources; the list gets each such offset."""
    offsets, inside = [], values._values_at_pointer

    def failing(parts: list[str], record: StoredRecord) -> Any:
        if b"poison" in (record.value or b""):
            offsets.append(record.offset)
            raise RuntimeError("unexpected")
        return inside(parts, record)

    monkeypatch.setattr(values, "_values_at_pointer", failing)
    return offsets


@KINDS
def test_record_that_raises_stops_only_its_index(
    node: Indexed, kind: str, failures: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    node.define("i", kind, "value:/v")
    node.define("other", kind, "key")
    node.settle()
    for value in ("before", "poison", "after"):
        node.append(record(value, value))
    node.seal()
    node.turn(1000)
    assert 5 < len(failures) == node.measures.derived_work_errors["index"] < 12
    assert "index i of stream s failed: RuntimeError: unexpected" in caplog.text
    assert (state(node), state(node, "other")) == ("building", "ready")
    assert (find(node, "before"), first_match(node, "after")) == ([0], 2)
    with pytest.raises(Unreadable, match="offset 1"):
        first_match(node, "poison")
    with pytest.raises(Unreadable, match="offset 1"):
        find(node, 7)
    node.trim(2)
    node.turn(1000)
    assert (state(node), find(node, "after"), find(node, 7)) == ("ready", [2], [])


def test_tree_that_is_stuck_still_forgets_removed_values(
    node: Indexed, failures: list[int]
) -> None:
    with_secret(node)
    node.append(record("poison", "c"))
    restart(node)
    node.trim(1)
    node.pass_time(DAY_MS)
    node.settle()
    assert not has_secret(node)
    assert (state(node), find(node, "stays")) == ("building", [1])


@pytest.mark.parametrize(
    ("kind", "owner", "method", "error"),
    [
        ("btree", ValueIndex, "open", PermissionError),
        ("btree", ValueIndex, "add", MemoryError),
        ("btree", ValueIndex, "add", BadIndex),
        ("btree", TreeContent, "plan", KeyError),
        ("btree", TreeContent, "on_processed", KeyError),
        ("bloom", SegmentFilter, "_add_layer", MemoryError),
        ("bloom", SegmentFilter, "save", ValueError),
        ("bloom", FilterContent, "on_processed", KeyError),
    ],
)
def test_error_in_any_step_is_retried_with_backoff(
    node: Indexed, kind: str, owner: type, method: str, error: type[Exception]
) -> None:
    def fail(*given: object, **named: object) -> None:
        raise error("unexpected")

    node.append(record("a"), record("b"))
    node.seal()
    node.define("i", kind, "value:/v")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, fail)
        node.settle()
        assert 3 < node.measures.derived_work_errors["index"] < 10
        assert (state(node), find(node, "b")) == ("building", [1])
    node.turn(300)
    assert (state(node), find(node, "b")) == ("ready", [1])


def test_failed_replacement_of_the_file_rebuilds_the_tree(node: Indexed) -> None:
    def fail(*paths: str) -> None:
        raise OSError("unexpected")

    with_secret(node)
    node.trim(1)
    node.pass_time(DAY_MS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.replace", fail)
        for _ in range(20):
            node.turn()
            assert first_match(node, "new", after=0) == 2
    node.settle()
    assert node.measures.derived_work_errors["index"] == 1
    assert (state(node), has_secret(node), len(files(node))) == ("ready", False, 2)


@pytest.mark.parametrize("turns", range(4))  # in some of these the old tree is ahead of the new one
def test_error_after_the_replacement_of_the_file_leaves_no_gap(
    node: Indexed, turns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_with = ValueIndex.replace_with

    def fail_at_the_end(old: ValueIndex, new: ValueIndex) -> None:
        monkeypatch.setattr(ValueIndex, "replace_with", lambda *_: 1 / 0)
        replace_with(old, new)
        raise OSError("cannot sync the folder")

    with_secret(node)
    node.trim(1)
    node.pass_time(DAY_MS)
    monkeypatch.setattr(ValueIndex, "replace_with", fail_at_the_end)
    node.turn(turns)
    for _ in range(30):
        node.append(record("later"))
        node.turn()
    assert node.measures.derived_work_errors["index"]
    assert find(node, "later") == list(range(3, 33))


def test_entries_from_a_search_survive_an_error_of_the_indexer(node: Indexed) -> None:
    with_secret(node)
    node.append(record("newest"))
    assert find(node, "newest") == [3]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TreeContent, "_buffer_entries", lambda *_: 1 / 0)
        node.turn()
    node.settle()
    assert node.measures.derived_work_errors["index"] == 1
    assert find(node, "newest") == [3]


# ---- the files of released builds

RELEASED_INDEXER = """
import sys
from cute_logger.replication.indexes.files import IndexFiles
from cute_logger.storage.indexes.segment_filter import SegmentFilter

files, ref, kind, end = IndexFiles(sys.argv[1], "disk_id"), (1, 1), sys.argv[2], int(sys.argv[3])
files.clean([ref])
if kind == "btree":
    tree = files.open_tree(ref, lambda through: False)
    tree.add([], end, None)
else:
    files.kept_filters(ref)  # creates the folder
    files.keep_filter(ref, SegmentFilter(0, end))
"""
"""A script that marks the records as indexed without any values."""


@pytest.mark.real
@KINDS
def test_files_of_a_released_build_are_rebuilt_once(node: Indexed, kind: str) -> None:
    released = [*command_of(LEVEL_6), sys.executable, "-P", "-c", RELEASED_INDEXER]
    node.append(Record(b'{"v": "a7", "score": NaN}'), record("b"))
    node.seal()
    node.define("i", kind, "value:/v")
    node.crash()
    subprocess.check_call([*released, node.folder, kind, "2"])
    node.open()
    for _ in range(10):
        assert (find(node, "a7"), first_match(node, "a7")) == ([0], 0)
        node.turn()
    assert (state(node), len(files(node))) == ("ready", 2 if kind == "btree" else 1)
    restart(node)
    node.settle()
    info = node.indexer.describe("s", "i", node.stream.indexes["i"])
    assert (info.state, info.records) == ("ready", 0)
