"""Reads of many streams by pattern: bounded steps, changes between them, and resumed merges."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Any

import pytest

from cute_logger.replication.model.patterns import Patterns
from cute_logger.replication.state.commands import CreateStream, DeleteStream, TrimStream
from cute_logger.replication.streams.global_order import merge, order, selections
from cute_logger.replication.streams.global_order.positions import GlobalPosition
from support.applied import Applied
from support.seeds import seeds

STEP = 4
CHATS = Patterns("chat-*")


@pytest.fixture(autouse=True)
def _short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selections, "STEP_NAMES", STEP)
    monkeypatch.setattr(merge, "STEP_STREAMS", STEP)
    monkeypatch.setattr(order, "STEP_STREAMS", STEP)


class Chats(Applied):
    """A state machine whose batches are all in its cache, and its global order."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.order = order.GlobalOrder(self)
        self.order.attach(self.machine, None)
        self.records: list[tuple[int, Any, int]] = []
        """Raft index, stream and offset of every record, in order."""
        for number in range(count):
            self.write(f"chat-{number}")

    def __call__(self, *commands: Any) -> Any:
        super().__call__(*commands)
        self.order.on_applied()
        self.machine.changed.clear()

    async def batches(self, stream: Any, offset: int, bytes_max: int) -> Any:
        return self.machine.cache.read(stream.id, offset, bytes_max)

    def write(self, name: str) -> None:
        self(CreateStream(name, {}, 0), self.batch(b"x", stream=name))
        stream = self.machine.streams[name]
        self.records.append((self.machine.applied_index, stream, stream.next_offset - 1))

    def change(self, rng: random.Random) -> None:
        name = f"chat-{rng.randrange(60)}"
        choice = rng.random()
        if choice < 0.8 or name not in self.machine.streams:
            self.write(name)
        elif choice < 0.9:
            self(TrimStream(name, rng.randint(0, self.machine.streams[name].next_offset), 0))
        else:
            self(DeleteStream(name, 0))

    def retained(self, after: int, until: int) -> list[Any]:
        return [
            (index, stream, offset)
            for index, stream, offset in self.records
            if after < index <= until and offset >= stream.log_start_offset
            if self.machine.streams.get(stream.name) is stream
        ]

    async def page(
        self, after: int, until: int, *, is_down: bool = False, patterns: Patterns = CHATS
    ) -> tuple[list[Any], int]:
        """Return up to three records from one end of the range, and the last entry covered."""
        position = GlobalPosition(until + 1 if is_down else after + 1)
        last = after + 1 if is_down else until
        selection = await self.order.prepare(patterns)
        merged = await self.order.merge(selection, position, last, bytes_max=1, is_down=is_down)
        found: list[Any] = []
        while (part := await merged.take()) is not None:
            if len(found) == 3:
                last = found[-1][0]
                break
            found.append((part.index, part.stream, part.start))
        self.order.remember(merged, last, is_down=is_down)
        return found, last


@pytest.fixture
def visits(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Numbers of names matched, and of streams added to merges."""
    counts = Counter[str]()
    match, add = Patterns.match, merge.Merge.add

    def counted_match(self: Patterns, name: str) -> bool:
        counts["matched"] += 1
        return match(self, name)

    def counted_add(self: merge.Merge, spots: list[Any]) -> None:
        counts["added"] += len(spots)
        add(self, spots)

    monkeypatch.setattr(Patterns, "match", counted_match)
    monkeypatch.setattr(merge.Merge, "add", counted_add)
    return counts


async def test_first_pages_of_many_readers_take_one_step_at_a_time(visits, monkeypatch) -> None:
    monkeypatch.setattr(selections, "MEMBERS_MAX", 50)  # each selection evicts the previous one
    chats = Chats(40)
    patterns = [Patterns(f"chat-*,other-{number}") for number in range(5)]
    pages = asyncio.gather(*(chats.page(0, 40, patterns=each) for each in patterns))
    for _ in range(2000):
        await asyncio.sleep(0)
        assert visits.total() <= STEP
        visits.clear()
    assert pages.result() == [(chats.records[:3], 3)] * 5


async def test_further_page_visits_only_the_streams_that_the_last_one_reached(visits) -> None:
    chats = Chats(40)
    await chats.page(0, 40)
    await chats.page(0, 40, is_down=True)
    for _ in range(2):  # a second reader resumes the same merges
        visits.clear()
        assert await chats.page(3, 40) == (chats.records[3:6], 6)
        assert await chats.page(0, 37, is_down=True) == (chats.records[36:33:-1], 35)
        assert visits.total() <= 8


async def test_merge_is_not_resumed_for_other_streams_or_a_longer_range() -> None:
    chats = Chats(40)
    await chats.page(0, 40)
    assert (await chats.page(3, 40, patterns=Patterns("chat-39")))[0] == chats.records[-1:]
    found, last = await chats.page(20, 40, is_down=True)
    while last > 1:
        records, last = await chats.page(0, last - 1, is_down=True)
        found += records
    assert found == chats.records[::-1]


async def test_streams_that_a_snapshot_replaces_are_not_skipped_as_deleted() -> None:
    chats = Chats(10)
    merged = await chats.order.merge(chats.order.select(CHATS), GlobalPosition(1), 10, bytes_max=1)
    chats.order.attach(chats.machine, None)
    del chats.machine.streams["chat-0"]  # the old state is freed in steps
    with pytest.raises(order.RecordsRemoved):
        await merged.take()


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("seed", seeds(8))
async def test_pages_miss_nothing_while_streams_change_between_steps(seed, is_down) -> None:
    rng = random.Random(seed)
    chats = Chats(40)
    for _ in range(60):
        chats.change(rng)
    after, until = 0, chats.machine.applied_index
    while after < until:
        before = chats.retained(after, until)
        reading = asyncio.ensure_future(chats.page(after, until, is_down=is_down))
        while not reading.done():
            if chats.machine.applied_index < 300:
                chats.change(rng)
            await asyncio.sleep(0)
        if isinstance(reading.exception(), order.RecordsRemoved):
            continue
        found, last = reading.result()
        covered = (last - 1, until) if is_down else (after, last)
        assert set(chats.retained(*covered)) <= set(found) <= set(before)
        assert found == sorted(set(found), reverse=is_down)
        after, until = (0, last - 1) if is_down else (last, chats.machine.applied_index)


@pytest.mark.parametrize("seed", seeds(10))
async def test_pages_are_right_if_deleted_streams_are_dropped_between_steps(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order, "DELETED_ROWS_MAX", 0)
    rng, chats = random.Random(seed), Chats(60)
    preparing = asyncio.create_task(chats.order.prepare(CHATS))
    while not preparing.done():
        if chats.machine.streams:
            chats(DeleteStream(rng.choice(sorted(chats.machine.streams)), 0))
        await asyncio.sleep(0)
    assert {*chats.order.streams(CHATS)} == {*chats.machine.streams.values()}
    after = 0
    for _ in range(30):
        until = chats.machine.applied_index
        found, last = await chats.page(after, until)
        assert found == chats.retained(after, last)
        after = last
        for _ in range(4):
            chats.change(rng)
