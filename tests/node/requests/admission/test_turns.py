"""The rules of the admission, with a clock that the test sets."""

from __future__ import annotations

import asyncio
import random

import pytest

from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests.admission import turns
from cute_logger.node.requests.admission.load_tally import LoadTally
from cute_logger.node.requests.admission.turns import Admission, Flow, Kind, Turn
from cute_logger.node.requests.problems import Problem
from support.seeds import seeds


class Writes:
    def __init__(self) -> None:
        self.now = 0.0
        self.admission = Admission(LoadTally(), lambda: self.now)
        self.waits: dict[Turn, asyncio.Task[None]] = {}

    def enter(self, size: int, stream: str = "bulk", kind: Kind = "packed") -> Turn:
        turn = self.admission.enter(Flow(stream, kind), size, size)
        self.waits[turn] = asyncio.create_task(turn.wait())
        return turn

    async def started(self) -> list[Turn]:
        """Return the turns that have started since the last call; finish the dropped ones."""
        for _ in range(3):
            await asyncio.sleep(0)
        done = {turn: wait.exception() for turn, wait in self.waits.items() if wait.done()}
        for turn, error in done.items():
            del self.waits[turn]
            if error is not None:
                assert error.code == "throttled"
                turn.finish()
        return [turn for turn, error in done.items() if error is None]

    async def submit_all(self, size: int | None = None) -> list[Turn]:
        submitted = []
        while started := await self.started():
            for turn in started:
                turn.submit(size)
            submitted += started
        return submitted


@pytest.fixture
def writes(monkeypatch) -> Writes:
    monkeypatch.setattr(turns, "STALL_S", 3600)
    return Writes()


async def test_one_large_request_is_decoded_at_a_time_and_few_are_uncommitted(writes) -> None:
    first, second, third, _ = (writes.enter(turns.WINDOW_BYTES) for _ in range(4))
    assert await writes.started() == [first]
    first.submit()
    assert await writes.submit_all() == [second]
    first.finish()
    assert await writes.submit_all() == [third]


@pytest.mark.parametrize("kind", ["packed", "records", "plain", "logs"])
@pytest.mark.parametrize("size", [20 * KiB, 500 * KiB, 4 * MiB])
async def test_small_request_starts_at_once_beside_any_bulk(writes, kind, size) -> None:
    for _ in range(300):
        writes.enter(size, kind=kind)
    await writes.submit_all()
    assert writes.waits
    small = writes.enter(10 * KiB, "orders", kind)
    assert await writes.started() == [small]


@pytest.mark.parametrize("size", [60 * KiB, 480 * KiB])
async def test_small_appends_never_wait_for_conversions(writes, size) -> None:
    for number in range(50):
        writes.enter(size, str(number), "plain")
    await writes.started()
    appends = [writes.enter(5 * KiB, "orders", "records") for _ in range(50)]
    assert await writes.started() == appends


async def test_streams_that_overtake_do_not_starve_the_queue(writes) -> None:
    streams = [str(number) for number in range(8)]
    for stream in streams:
        writes.enter(55 * KiB, stream, "logs")
    for _ in range(10):
        writes.enter(5 * KiB, "orders", "plain")
    working, served = [], []
    for _ in range(20):
        working += await writes.started()
        (turn := working.pop(0)).finish()
        served.append(turn.flow.stream)
        if turn.flow.kind == "logs":
            writes.enter(55 * KiB, turn.flow.stream, "logs")
    assert set(served) >= set(streams)
    assert served.count("orders") == 10


async def test_bulk_does_not_take_the_room_of_a_light_stream_that_is_late(writes) -> None:
    for _ in range(60):
        writes.enter(60 * KiB)
    others = [writes.enter(60 * KiB, str(number)) for number in range(100)]
    bulk = [turn for turn in await writes.started() if turn not in others]
    abandoned = next(iter(writes.waits))
    for turn in others[30:]:
        writes.waits.pop(turn).cancel()
        turn.finish()
    writes.now = 1.0
    late = writes.enter(5 * KiB, "orders")
    assert await writes.started() == []
    writes.now = 5.0
    abandoned.on_disconnect()
    writes.enter(60 * KiB)
    await writes.started()
    for turn in others[:30]:
        turn.finish()
    started = await writes.started()
    assert len(bulk) * 60 * KiB >= turns.WORK_MAX
    assert late in started
    assert "bulk" not in [turn.flow.stream for turn in started]
    for wait in writes.waits.values():
        wait.cancel()


@pytest.mark.parametrize(("expanded", "count"), [(MiB, 30), (5 * MiB, 2)])
async def test_stalled_lane_widens_within_its_memory(writes, expanded, count) -> None:
    for _ in range(30):
        writes.enter(MiB)
    submitted = []
    for _ in range(5):
        submitted += await writes.submit_all(expanded)
        writes.admission.packed.check_progress()
    assert len(submitted) == count


async def test_request_is_dropped_during_its_work_but_not_after_its_submission(writes) -> None:
    working, submitted = writes.enter(KiB), writes.enter(KiB)
    await writes.started()
    submitted.submit()
    writes.now = turns.GIVE_UP_S
    for turn in (working, submitted):
        turn.on_disconnect()
    submitted.submit()
    with pytest.raises(Problem, match="gave up"):
        working.submit()
    assert writes.admission.load.totals["dropped"] == 1


@pytest.mark.parametrize("seed", seeds(10))
async def test_random_requests_keep_their_producers_order_and_leak_nothing(writes, seed) -> None:
    chance, active, submitted = random.Random(seed), list[Turn](), set[Turn]()
    producers: dict[int, list[Turn]] = {number: [] for number in range(20)}
    for _ in range(100):
        number, size = chance.randrange(20), chance.choice([100, 60 * KiB, MiB, 3 * MiB])
        turn = writes.enter(size, str(number % 3), chance.choice(["packed", "records", "logs"]))
        turn.keep_order(number)
        producers[number].append(turn)
    while writes.waits or active:
        writes.now += 0.05
        if writes.waits and chance.random() < 0.2:
            chance.choice([*writes.waits]).on_disconnect()
        for turn in await writes.submit_all():
            active.append(turn)
            submitted.add(turn)
        for own in producers.values():
            flags = [turn in submitted for turn in own]
            assert flags == sorted(flags, reverse=True)
        assert active or not writes.waits
        if active:
            active.pop(chance.randrange(len(active))).finish()
    assert len(submitted) + writes.admission.load.totals["dropped"] == 100
    assert not writes.admission.held_bytes
    assert not writes.admission.producers
