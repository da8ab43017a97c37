"""The pace of retries while no node names a leader."""

from __future__ import annotations

import asyncio
from math import inf

import pytest

from cute_logger.client.transport import outage
from cute_logger.client.transport.lifetime import Lifetime
from cute_logger.client.transport.outage import Outage


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(outage, "monotonic", clock := Clock())
    monkeypatch.setattr(outage, "_CHECK_S", 0.001)
    return clock


def hear_of_no_leader(known: Outage, clock: Clock, *times: float) -> None:
    for clock.now in times:
        known.record_response(None)


async def is_waiting(task: asyncio.Task[None]) -> bool:
    return not (await asyncio.wait([task], timeout=0.02))[0]


async def test_calls_take_turns_only_in_a_lasting_outage(clock: Clock) -> None:
    known = Outage(Lifetime())
    hear_of_no_leader(known, clock, 0, 1, 2)
    for _ in range(3):
        await known.wait_for_round(3, inf)
    hear_of_no_leader(known, clock, 3)
    await known.wait_for_round(3, inf)
    second = asyncio.create_task(known.wait_for_round(3, inf))
    assert await is_waiting(second)
    clock.now = 3.75
    await second
    third = asyncio.create_task(known.wait_for_round(3, inf))
    assert await is_waiting(third)
    known.record_response("n1")
    await third


async def test_wait_ends_at_the_deadline_and_with_the_client(clock: Clock) -> None:
    known = Outage(lifetime := Lifetime())
    hear_of_no_leader(known, clock, 0, 2, 4)
    await known.wait_for_round(3, inf)
    await known.wait_for_round(3, until=4)
    waiting = asyncio.create_task(known.wait_for_round(3, inf))
    assert await is_waiting(waiting)
    lifetime.end()
    await waiting


def test_two_elections_are_not_an_outage(clock: Clock) -> None:
    known = Outage(Lifetime())
    hear_of_no_leader(known, clock, 0, 1, 60, 61)
    assert not known.is_lasting
