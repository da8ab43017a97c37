"""Below a memory limit of 1 GiB, the buffers of background work shrink with the limit."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cute_logger.common.units import GiB, MiB
from cute_logger.replication.config import Limits
from cute_logger.replication.model.memory import BufferScale
from cute_logger.replication.model.types import Append
from cute_logger.replication.streams.compaction import compactor
from cute_logger.replication.streams.indexes import files, indexer, tree_content
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.indexes.open_trees import WRITERS_MAX
from cute_logger.storage.indexes.segment_filter import SegmentFilter
from cute_logger.storage.indexes.value_tree import ValueIndex
from support.indexed import Indexed
from support.replicas import MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

SHARES = pytest.mark.parametrize(("limit_bytes", "share"), [(GiB, 1), (256 * MiB, 1 / 4)])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("limit_bytes", "size"),
    [(None, 64), (0, 64), (16 * GiB, 64), (GiB, 64), (512 * MiB, 32), (128 * MiB, 8), (1, 8)],
)
def test_buffer_is_proportional_to_the_limit_between_a_floor_and_its_full_size(
    limit_bytes: int | None, size: int
) -> None:
    scale = BufferScale(limit_bytes)
    assert scale.apply(64 * MiB) == size * MiB
    assert scale.apply(1) == 1


@pytest.fixture
def node(tmp_path: Path, limit_bytes: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Indexed]:
    monkeypatch.setattr(indexer, "PIECE_BYTES", 1)
    node = Indexed(str(tmp_path))
    node.index_files.buffer_scale.limit_bytes = limit_bytes
    node.create()
    yield node
    node.crash()


def append_keys(node: Indexed, count: int) -> None:
    start = node.stream.next_offset
    node.append(*[Record(b"", b"key-%05d" % offset) for offset in range(start, start + count)])


def assert_finds_all(node: Indexed, index: str) -> None:
    found = node.find(index, SearchRequest(prefix=b"key"), 1000)
    assert found == list(range(node.stream.next_offset))


@SHARES
def test_builds_buffer_their_share_and_finish(
    node: Indexed, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    full_bytes, batch_bytes = 20_000, 800
    monkeypatch.setattr(indexer, "PENDING_BYTES_MAX", full_bytes)
    for _ in range(40):
        append_keys(node, 10)
    for name in "ab":
        node.define(name, "btree", "key")
    peak_bytes = 0
    for _ in range(300):
        node.turn()
        trees = [node.indexer.tree(node.stream, each.id) for each in node.stream.indexes.values()]
        buffered = sum(tree.pending_bytes for tree in trees if not tree.is_merging)
        peak_bytes = max(peak_bytes, buffered)
    assert share * full_bytes < peak_bytes <= share * full_bytes + batch_bytes
    for name, definition in node.stream.indexes.items():
        assert node.indexer.describe("s", name, definition).state == "ready"
        assert_finds_all(node, name)


@SHARES
def test_commit_to_a_tree_dirties_its_share_of_pages(
    node: Indexed, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, add = [], ValueIndex.add

    def counting(tree: ValueIndex, entries: list[bytes], *rest: Any) -> None:
        counts.append(len(entries))
        add(tree, entries, *rest)

    monkeypatch.setattr(ValueIndex, "add", counting)
    monkeypatch.setattr(tree_content, "PART_ENTRIES", 40)
    node.define("i", "btree", "key")
    node.settle()
    append_keys(node, 200)
    node.settle()
    assert (max(counts), sum(counts)) == (share * 40, 200)
    assert_finds_all(node, "i")


@SHARES
def test_share_of_the_trees_is_open_for_writing(node: Indexed, share: float) -> None:
    names = [f"i{number}" for number in range(WRITERS_MAX)]
    for name in names:
        node.define(name, "btree", "key")
    append_keys(node, 10)
    node.settle()
    assert len(node.index_files._open_trees._writers) == share * WRITERS_MAX
    for name in names:
        assert_finds_all(node, name)


@SHARES
def test_loaded_filters_keep_their_share(
    node: Indexed, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref, index_files = (1, files.KEY), node.index_files
    names = [files.FilterName(offset, offset + 1, 0) for offset in range(12)]
    index_files.saved_filters(ref)
    for name in names:
        built = SegmentFilter(name.base_offset, name.end_offset, 1000)
        index_files.save_filter(ref, name, built)
    monkeypatch.setattr(files, "FILTERS_BYTES_MAX", 8 * built.size_bytes)
    assert all(index_files.load_filter(ref, name) is not None for name in names)
    index_files.remove_filters(ref, names)
    loaded = [name for name in names if index_files.load_filter(ref, name) is not None]
    assert loaded == names[-int(8 * share) :]


@SHARES
async def test_compaction_holds_its_share_of_keys_and_finishes(
    make_cluster: MakeCluster, limit_bytes: int, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, passes, work = 400, [], compactor.PassWork.__init__

    def recording(self: Any, stream_files: Any, plan: Any, keys_max: int, sort: Any = None) -> None:
        passes.append((keys_max, sort and sort.end_offset))
        work(self, stream_files, plan, keys_max, sort)

    monkeypatch.setattr(compactor.PassWork, "__init__", recording)
    limits = Limits(compaction_period_s=0.05, compaction_bytes_per_s=GiB, compaction_keys_max=16)
    cluster = await make_cluster(1, replace(limits, memory_limit_bytes=limit_bytes))
    leader = await cluster.leader()
    await leader.writes.create_stream("t", {"segment.bytes": 1}, timeout_s=60)
    batches = [
        [Record(value, b"%d" % key) for key in range(first, first + 100)]
        for value in (b"old", b"new")
        for first in range(0, keys, 100)
    ]
    for records in [*batches, [Record(b"last", b"last")]]:
        append = Append("t", encode_records(records), len(records), 100)
        await leader.writes.append(append, timeout_s=60)
    changes = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
    await leader.writes.alter_stream("t", changes, timeout_s=60)
    machine = leader._engine.machine
    await until(lambda: machine.streams["t"].cleaned_until == 2 * keys, "the last pass")
    await until(lambda: not machine.backlog.compactions, "its runs")
    assert await cluster.values(leader.id, "t") == [b"new"] * keys + [b"last"]
    assert {keys_max for keys_max, _ in passes} == {16 * share}
    # A sort reaches 128 records for each key in memory, in whole segments.
    first_reach = next(end_offset for _, end_offset in passes if end_offset is not None)
    assert first_reach == min(2 * keys, 128 * 16 * share // 100 * 100)


async def test_buffers_follow_a_changed_limit(make_cluster: MakeCluster) -> None:
    limits = Limits(memory_limit_bytes=GiB)
    leader = await (await make_cluster(1, limits)).leader()
    scale = leader._engine.background.indexer.files.buffer_scale
    for limit_bytes, size in (256 * MiB, 16), (0, 64):
        timing = leader._engine.core.timing
        leader.reconfigure(timing, replace(limits, memory_limit_bytes=limit_bytes))
        assert scale.apply(64) == size
