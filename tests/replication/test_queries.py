"""Queries return the same as a full scan, whatever the indexes cover. They use index entries, and
do not read the records that they skip."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from cute_logger.replication.errors import OffsetTrimmed
from cute_logger.replication.model.types import RequestedTerm
from cute_logger.replication.runtime import clock, mapped_reads
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.indexes import indexer, tree_content, uncommitted_entries
from cute_logger.replication.streams.search import scan, search
from cute_logger.replication.streams.search.query_pages import QueryRequest
from cute_logger.replication.streams.search.terms import SearchRequest
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import Record
from cute_logger.storage.indexes import leapfrog
from support.extent import extent
from support.indexed import Indexed
from support.seeds import seeds

pytestmark = pytest.mark.slow

LONG = "x" * 500
TAGS = ("a", "b", "c", 'd"ä', LONG + "1", LONG + "2")
INDEXES = {"type": "header:type", "tag": "header:tags[]", "word": "value:/words/*"}


class Counting(Indexed):
    """Counts the batches that are read, and the jobs on the streams thread."""

    reads = 0
    jobs = 0

    async def batches(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        self.reads += 1
        return await super().batches(stream, offset, bytes_max)

    def cached(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        found = super().cached(stream, offset, bytes_max)
        self.reads += bool(found)
        return found

    def read_file(self, stream: Stream, offset: int) -> list[Batch]:
        self.reads += 1
        return super().read_file(stream, offset)

    async def run(self, job):
        self.jobs += 1
        return job()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Counting]:
    node = Counting(str(tmp_path))
    node.create(**{"segment.bytes": 8_000})
    yield node
    node.crash()


def event(type_: str, tags: list[str], words: list[str] | None = None) -> Record:
    value = json.dumps({"words": words or []}).encode()
    return Record(value, None, {"type": type_, "tags": json.dumps(tags)})


def item(**terms: list[str]) -> list[RequestedTerm]:
    return [
        RequestedTerm(index, [(value.encode(), "text") for value in values])
        for index, values in terms.items()
    ]


def define_all(node: Indexed) -> None:
    for name, on in INDEXES.items():
        node.define(name, "btree", on)
    node.settle()


@pytest.mark.parametrize("seed", seeds(extent(12, 200)))
def test_queries_match_a_reference_list(node: Indexed, seed: int, monkeypatch) -> None:
    rng = Random(seed)
    monkeypatch.setattr(search, "VISITS_MAX", rng.choice((1, 5, 1_000)))
    monkeypatch.setattr(tree_content, "COMMIT_S", rng.choice((1, 20)))
    monkeypatch.setattr(indexer, "PIECE_BYTES", rng.choice((1, 5_000)))
    monkeypatch.setattr(uncommitted_entries, "STEP_BYTES", rng.choice((0, 2_000, 50_000)))
    for name, on in INDEXES.items():
        node.define(name, rng.choice(("btree", "btree", "btree", "bloom")), on)
    written: list[dict[str, list[str]]] = []

    def some(least: int) -> list[str]:
        return rng.choices(TAGS, k=rng.randrange(least, 4))

    for _ in range(40):
        new = [{"type": some(1)[:1], "tag": some(0), "word": some(0)} for _ in some(1)]
        node.append(*[event(each["type"][0], each["tag"], each["word"]) for each in new])
        written += new
        node.turn(rng.choice((0, 1, 3, 10, 60)))
        if rng.random() < 0.05:
            node.trim(rng.randrange(len(written)))
        if rng.random() < 0.05:
            node.crash()
            node.open()
        start = node.stream.log_start_offset
        terms = [[(name, some(1)) for name in rng.choices([*INDEXES], k=k)] for k in (1, 2, 3, 0)]
        chosen = rng.choices(terms, (5, 5, 5, 1), k=rng.randrange(1, 4))
        items = [[item(**{name: values})[0] for name, values in each] for each in chosen]
        after = rng.randrange(start - 1, len(written))
        expected = [
            offset
            for offset, has in enumerate(written)
            if offset > after
            and any(all({*has[name]} & {*values} for name, values in each) for each in chosen)
        ]
        limit = rng.choice((1, 3, 100))
        assert node.query(QueryRequest(items, after), limit) == expected
        assert node.query(QueryRequest(items, after, is_descending=True), limit) == expected[::-1]
        assert node.first_match(items, after) == next(iter(expected), None)


def test_condition_reads_only_the_conflicting_record(node: Counting, monkeypatch) -> None:
    define_all(node)
    for number in range(30):
        node.append(*[event("E", ["all", f"half{n % 2}", f"own{number}.{n}"]) for n in range(20)])
    node.settle()
    monkeypatch.setattr(tree_content, "COMMIT_S", 10_000)
    node.append(event("E", ["all", "new"]))
    node.settle()
    assert node.indexer.tree(node.stream, node.stream.indexes["tag"].id).through == 600
    node.reads = 0
    never = [item(tag=["half0"]) + item(tag=["half1"]), item(type=["F"], tag=["all"])]
    assert node.first_match(never, -1) is None
    assert node.reads == 0
    assert node.first_match([item(type=["E"], tag=["all"]) + item(tag=["own7.3"])], -1) == 143
    assert node.reads == 1
    node.jobs = 0
    assert node.first_match([item(type=["E"], tag=["new"])], 599) == 600
    assert node.first_match([item(type=["E"], tag=["own7.3"])], 599) is None
    assert (node.reads, node.jobs) == (2, 0), "the newest entries are in memory"


def test_records_that_the_indexer_has_not_reached_are_read_once(node: Counting) -> None:
    define_all(node)
    for number in range(100):
        node.append(event("E", ["all", f"own{number}"]))
        node.reads = 0
        for _ in range(3):
            assert node.first_match([item(tag=["all"]) + item(tag=["own"])], -1) is None
        assert node.reads == 2, "for its bytes, which have both texts, and to decode it"
    kept = node.indexer.tree(node.stream, node.stream.indexes["tag"].id).newest
    assert len(kept.runs) < 8
    assert node.query(QueryRequest([item(tag=["all"])]), 100) == list(range(100))
    node.settle()
    assert not kept.runs


def test_a_few_new_batches_are_ruled_out_by_their_bytes(node: Counting) -> None:
    define_all(node)
    kept = node.indexer.tree(node.stream, node.stream.indexes["tag"].id).newest
    for number in range(9):
        assert kept.end == 0
        node.append(event("E", [f"own{number}"]))
        assert node.first_match([item(tag=["none"])], -1) is None
    assert (kept.end, node.jobs) == (9, 0)


def test_the_indexer_takes_over_what_searches_have_decoded(node: Indexed, monkeypatch) -> None:
    node.define("tag", "btree", INDEXES["tag"])
    node.settle()
    content = node.indexer.tree(node.stream, node.stream.indexes["tag"].id)
    opened = content.tree
    monkeypatch.delattr(tree_content, "feed_records")
    for number in range(40):
        node.append(event("E", ["all", f"own{number}"]))
        assert node.first_match([item(tag=[f"own{number}"])], number - 1) == number
        if number == 20:
            node.trim(20)
        node.turn(number % 3 == 0)
    node.now += tree_content.CHECK_PAUSE_S
    node.settle()
    assert (content.tree, content.through) == (opened, 40), "its checksum is right"
    node.crash()
    node.open()
    node.settle()
    assert node.query(QueryRequest([item(tag=["all"])]), 100) == list(range(20, 40))


@pytest.fixture
def committed(node: Counting, monkeypatch) -> Counting:
    """A node whose index trees cover all of its records, with all of their pages in memory."""
    monkeypatch.setattr(mapped_reads, "page_faults", lambda: 0)
    define_all(node)
    node.append(*[event("E", ["all", f"half{n % 2}", f"own{n}"]) for n in range(100)])
    node.append(event("E", ["half0", "half1"]))
    node.settle()
    return node


def test_a_condition_that_takes_few_seeks_needs_no_thread(committed: Counting) -> None:
    assert committed.first_match([item(type=["E"], tag=["new"]) + item(tag=["all"])], -1) is None
    assert committed.first_match([item(tag=["own7"])], 7) is None
    assert committed.jobs == 0
    assert committed.first_match([item(tag=["half0"]) + item(tag=["half1"])], -1) == 100
    assert committed.first_match([item(tag=[f"new{n}" for n in range(17)])], -1) is None
    assert committed.jobs == 2


def test_conditions_leave_the_loop_for_a_while_after_a_page_fault(
    committed: Counting, monkeypatch
) -> None:
    monkeypatch.setattr(mapped_reads, "page_faults", itertools.count().__next__)
    began = clock.now()
    for passed_s, jobs in (
        (0, 0),
        (0, 1),
        (mapped_reads.COLD_S - 1, 2),
        (mapped_reads.COLD_S + 1, 2),
    ):
        monkeypatch.setattr(clock, "now", lambda passed_s=passed_s: began + passed_s)
        assert committed.first_match([item(tag=["new"])], -1) is None
        assert committed.jobs == jobs


def test_the_loop_does_not_wait_for_a_tree_that_is_in_use(committed: Counting, monkeypatch) -> None:
    tree = committed.indexer.tree(committed.stream, committed.stream.indexes["tag"].id).tree
    with ExitStack() as other_reader:
        other_reader.enter_context(tree.read_cursor())

        async def run(job):
            other_reader.close()
            return job()

        monkeypatch.setattr(committed, "run", run)
        assert committed.first_match([item(tag=["own7"])], -1) == 7


def test_the_rarest_term_decides_the_cost(node: Counting, monkeypatch) -> None:
    define_all(node)
    node.append(*[event("E", ["all", f"own{number}"]) for number in range(2_000)])
    node.settle()
    seeks, seek = [], leapfrog._Search.seek
    monkeypatch.setattr(leapfrog._Search, "seek", lambda *a: seeks.append(a) or seek(*a))
    assert node.query(QueryRequest([item(tag=["all"], type=["E"]) + item(tag=["own1500"])])) == [
        1500
    ]
    assert len(seeks) < 12


def test_trimmed_records_are_not_ruled_out(node: Indexed) -> None:
    define_all(node)
    node.append(*[event("E", ["a"])] * 10)
    node.trim(5)
    items = [item(tag=["a"])]
    assert node.query(QueryRequest(items)) == node.query(QueryRequest(items, 4)) == [5, 6, 7, 8, 9]
    with pytest.raises(OffsetTrimmed):
        node.query(QueryRequest(items, 3))
    with pytest.raises(OffsetTrimmed):
        node.first_match(items, 3)


def test_a_record_trimmed_during_the_look_up_is_not_ruled_out(node: Counting, monkeypatch) -> None:
    define_all(node)
    node.append(event("E", ["a"]), event("E", ["b"]))
    node.settle()

    async def run(job):
        node.trim(1)
        return job()

    monkeypatch.setattr(node, "run", run)
    with pytest.raises(OffsetTrimmed):
        node.first_match([item(tag=["a"])], -1)


@pytest.mark.parametrize("turns", [0, 200])
def test_a_range_finds_a_record_once_whatever_its_elements(node: Indexed, turns: int) -> None:
    node.append(event("E", ["c", "a"]), event("E", ["b", "z"]), event("E", ["d", "b", "c"]))
    node.define("tag", "btree", "header:tags[]")
    node.turn(turns)
    assert node.find("tag", SearchRequest(ge=b"a", lt=b"e"), limit=1) == [0, 1, 2]
    assert node.find("tag", SearchRequest(ge=b"a", lt=b"e", is_descending=True), limit=1) == [
        2,
        0,
        1,
    ]


def test_a_range_finds_uncommitted_records_without_a_scan(node: Indexed, monkeypatch) -> None:
    define_all(node)
    monkeypatch.delattr(scan, "matches")
    random, least = Random(0), dict[int, str]()
    for offset in range(60):
        tags = random.sample("abcdef", 2)
        node.append(event("E", tags))
        node.turn(random.choice((0, 0, 1, 9)))
        if wanted := {"b", "c", "d"}.intersection(tags):
            least[offset] = min(wanted)
        assert node.find("tag", SearchRequest(ge=b"b", lt=b"e"), limit=7) == sorted(
            least, key=least.get
        )


def test_a_few_records_gather_before_the_indexer_takes_a_step(node: Indexed) -> None:
    define_all(node)
    tree = node.indexer.tree(node.stream, node.stream.indexes["tag"].id)
    tree._digested_at = now = node.now
    node.append(event("E", ["a"]))
    assert tree.plan(now) is None
    assert tree.plan(now + 2 * tree_content.GATHER_S) == tree_content.ReadStep(0, 1)
    node.append(*[event("E", ["a"])] * tree_content.FEW_RECORDS)
    assert tree.plan(now) == tree_content.ReadStep(0, node.stream.next_offset)
