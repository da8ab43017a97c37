"""Thousands of streams: the cost of following a pattern, and the limit on streams."""

from __future__ import annotations

import random
from typing import Any

import pytest

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.replication.model.patterns import Patterns, patterns_of
from cute_logger.replication.state.segment_table import Segments
from cute_logger.replication.streams.global_order import selections


@pytest.fixture
async def log(node):
    async with AsyncClient([node.config.http_url]) as client:
        yield client


async def test_pattern_may_match_more_than_5000_streams(node, log, monkeypatch):
    # Without their folders, which take most of the time and play no part.
    files = node.replica._engine.recovered.stream_files
    monkeypatch.setattr(files, "create", lambda stream_id: None)
    for name in "abcdef":
        await log.create_stream(f"chat-{name}", partitions=850)
    page = await node.call("GET", "/v1/log", status=200, params={"streams": "chat-*"})
    assert (page["streams"], page["records"]) == (5100, [])
    monkeypatch.undo()
    node.replica._engine.stop()  # a checkpoint would miss the folders


async def test_following_a_pattern_visits_only_the_streams_that_change(log, monkeypatch):
    names = (await log.create_stream("chat-old", partitions=200)).partitions
    for first in (0, 100):
        await log.transact([TxAppend(name, "old") for name in names[first : first + 100]])
    await log.trim("chat-old", 1)
    tail = log.tail_log("chat-*")
    for _ in range(199):
        await anext(tail)
    visits = []
    match, last_index = Patterns.match, vars(Segments)["last_index"].fget

    def counted(call: Any) -> Any:
        return lambda *args: visits.append(args) or call(*args)

    monkeypatch.setattr(Patterns, "match", counted(match))
    monkeypatch.setattr(Segments, "last_index", property(counted(last_index)))
    for number in range(3):
        await log.produce(f"chat-{number}", "new", create=True)
        assert (await anext(tail)).stream == f"chat-{number}"
        await log.commit_offset("g", "@chat-*", 1)
    await tail.aclose()
    assert len(visits) < 100


async def test_selection_agrees_with_a_scan_of_all_streams(node, log, monkeypatch):
    monkeypatch.setattr(selections, "SELECTIONS_MAX", 2)
    rng, machine, order = random.Random(1), node.replica._engine.machine, node.replica.reads.order
    for _ in range(120):
        name, choice = rng.choice("ab") + rng.choice("123"), rng.random()
        if name not in machine.streams:
            await log.create_stream(name)
        elif choice < 0.6:
            await log.produce(name, "x")
        elif choice < 0.8:
            await log.trim(name, machine.streams[name].next_offset)
        else:
            await log.delete_stream(name)
        patterns = patterns_of(rng.choice(["a*", "a*", "*", "*", "b1,*2"]))
        after = machine.applied_index - rng.randint(0, 10)
        matching = [each for each in machine.streams.values() if patterns.match(each.name)]
        selection = order.select(patterns)
        found = {each for each in selection.appended_after(after) if each.segments.last_index}
        assert found == {each for each in matching if each.segments.last_index > max(0, after)}
        assert len(selection) == len(matching)
        assert selection.last_index == max([0, *(each.segments.last_index for each in matching)])
