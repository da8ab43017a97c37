"""The work of an event store's loads and saves, in calls, parsed records and thread switches."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import AsyncIterator, Awaitable
from unittest.mock import Mock

import pytest

from cute_logger.client import AsyncClient, NoMatch, Record
from cute_logger.common.contains import contains_filter
from cute_logger.replication.runtime import mapped_reads
from cute_logger.replication.streams.search import key_lookup, record_loader, scan
from support.background import until_settled

pytestmark = pytest.mark.slow

EVENTS = 20
CONDITION_CALLS_MAX = 110
"""Maximum number of Python calls for the leader to check a condition on a new tag."""
CALLS_PER_EVENT_MAX = 3.5
"""Maximum number of Python calls, in the node and the client, per event of a repeated load."""


def event(name: str, version: int) -> Record:
    headers = {"tags": f'["{name}","all"]', "event": f"{name}/{version:03}"}
    return Record(b"x", name.encode(), headers, timestamp=1_800_000_000_000 + version)


async def fill(node, log: AsyncClient, count: int = EVENTS) -> None:
    await log.create_stream("s")
    for name, on in {"tag": "header:tags[]", "event": "header:event", "key": "key"}.items():
        await log.create_index("s", name, on)
    await log.produce("s", [event(name, version) for version in range(count) for name in "ab"])
    await until_settled(node.replica, "s")


@pytest.fixture
async def log(node, monkeypatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(mapped_reads, "page_faults", lambda: 0)
    async with AsyncClient([node.config.http_url]) as client:
        yield client


async def by_tag(log: AsyncClient, name: str = "a", **options) -> list[int]:
    page = await log.query_page("s", {"tag": name}, **options)
    return [each.offset for each in page.records]


async def by_id(log: AsyncClient, name: str = "a") -> list[int]:
    page = await log.search_page("s", "event", prefix=f"{name}/")
    return [each.offset for each in page.records]


@pytest.mark.parametrize("load", [by_tag, by_id])
async def test_loading_again_parses_only_new_events(node, log, monkeypatch, load) -> None:
    await fill(node, log)
    monkeypatch.setattr(scan, "is_match", parsed := Mock(wraps=scan.is_match))
    own = list(range(0, 2 * EVENTS, 2))
    assert (await load(log), parsed.call_count) == (own, EVENTS)
    await log.produce("s", event("a", EVENTS))
    assert (await load(log), parsed.call_count) == ([*own, 2 * EVENTS], EVENTS + 1)
    await log.trim("s", 10)
    assert await load(log) == [*own[5:], 2 * EVENTS]
    assert await load(log, "b") == list(range(11, 2 * EVENTS, 2))


async def test_known_matches_do_not_leak_into_other_searches(node, log) -> None:
    await fill(node, log)
    assert len(await by_tag(log)) == EVENTS
    assert await by_tag(log, to_time=1_800_000_000_002) == [0, 2]
    # The index keeps only the first 480 bytes, so both values have the same entries.
    long = "x" * 500
    await log.produce("s", [event(long + "1", 0), event(long + "2", 0)])
    for _ in range(2):
        assert await by_tag(log, long + "1") == await by_id(log, long + "1") == [2 * EVENTS]
        assert await by_tag(log, long + "2") == await by_id(log, long + "2") == [2 * EVENTS + 1]


def test_known_matches_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(record_loader, "KNOWN_MAX", 100)
    known = record_loader.KnownMatches()
    for search in range(1000):
        known.store(search, {7: 0})
    assert 0 < sum(len(known.get(search, [7])) for search in range(1000)) <= 20


async def test_known_matches_do_not_keep_the_texts_of_searches(node, log) -> None:
    await fill(node, log)
    contains_filter.cache_clear()  # the nodes of earlier tests may refer to a cached one
    assert len(await by_tag(log, contains="x")) == EVENTS
    text = weakref.ref(contains_filter("x", False))
    contains_filter.cache_clear()
    await by_tag(log)  # the connection may still refer to its last request
    gc.collect()
    assert text() is None


@pytest.mark.parametrize("is_leader", [True, False])
async def test_only_a_leader_reads_trees_on_the_loop(node, log, monkeypatch, is_leader) -> None:
    await fill(node, log)
    reads, jobs = node.replica.reads, Mock()
    monkeypatch.setattr(reads.searches, "_is_leader", lambda: is_leader)
    monkeypatch.setattr(key_lookup.KnownSeeks, "store", Mock())  # or only the first `get` seeks
    for name in ("run", "run_together"):
        setattr(jobs, name, Mock(wraps=getattr(reads, name)))
        monkeypatch.setattr(reads, name, getattr(jobs, name))
    switches = []
    for _ in range(3):  # the index thread may be holding a tree
        before = jobs.run.call_count + jobs.run_together.call_count
        assert len(await by_tag(log)) == len(await by_id(log)) == EVENTS
        assert (await log.get("s", "b")).offset == 2 * EVENTS - 1
        switches.append(jobs.run.call_count + jobs.run_together.call_count - before)
    assert min(switches) == (0 if is_leader else 3)


async def test_a_long_look_up_continues_on_a_thread(node, log) -> None:
    count = scan.ON_LOOP_HITS + 50
    await fill(node, log, count)
    own = list(range(0, 2 * count, 2))
    assert await by_tag(log) == await by_id(log) == own
    assert await by_tag(log, order="desc") == own[::-1]
    page = await log.query_page("s", [("tag", "all"), ("tag", "a")])
    assert ([each.offset for each in page.records], page.cursor) == (own, None)


async def calls_in(work: Awaitable[object], *places: str) -> int:
    """Return the number of calls that `work` causes in files whose path has one of `places`."""
    files: list[str] = []
    sys.setprofile(lambda frame, kind, _: kind == "call" and files.append(frame.f_code.co_filename))
    try:
        await work
    finally:
        sys.setprofile(None)
    return sum(any(place in name for place in places) for name in files)


@pytest.mark.real
@pytest.mark.parametrize("load", [by_tag, by_id])
async def test_a_repeated_load_takes_few_calls_per_event(node, log, load) -> None:
    await fill(node, log, 100)
    places = ("cute_logger/client/", "cute_logger/storage/indexes/", "streams/search/")
    few = min([await calls_in(load(log, "nobody"), *places) for _ in range(3)])
    many = min([await calls_in(load(log), *places) for _ in range(3)])
    assert (many - few) / 100 <= CALLS_PER_EVENT_MAX


@pytest.mark.real
async def test_a_condition_takes_few_calls(node, log) -> None:
    await fill(node, log)
    places = ("storage/indexes/", "streams/search/", "engine/guards", "engine/matching")
    counts = []
    for name in map(str, range(1000, 1006)):
        save = log.produce("s", event(name, 0), only_if=NoMatch.any({"tag": name}))
        counts.append(await calls_in(save, *places))
    assert min(counts[1:]) <= CONDITION_CALLS_MAX
