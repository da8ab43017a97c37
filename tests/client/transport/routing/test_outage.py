"""The pace of retries while no node names a leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from math import inf
from time import monotonic

import pytest

from cute_logger.client.transport.calls.call import Call
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.links.http import HttpResponse
from cute_logger.client.transport.links.lifetime import Lifetime
from cute_logger.client.transport.routing import leader_watch, outage
from cute_logger.client.transport.routing.outage import Outage
from support.routing import READ, WRITE, ScriptedCalls, ok, refused, topology
from support.waiting import DEADLINE_S, until

RENEWAL = Call("POST", "/v1/groups/g/streams/s/lease", writes=True)
FAILED_ROUND = [refused(503, "no_leader")] * 3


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


@pytest.fixture
async def calls(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScriptedCalls]:
    """A client in an outage, whose next turns of retries and probes never come."""
    monkeypatch.setattr(Outage, "is_lasting", True)
    made = ScriptedCalls(topology())
    made.caller._watch.outage._round_at = monotonic() + 3600
    made.caller._watch._probed_all_at = monotonic() + 3600
    yield made
    await made.caller._watch.close()


@pytest.mark.parametrize("call", [WRITE, RENEWAL, READ], ids=["write", "renewal", "read"])
async def test_other_calls_do_not_wait_for_a_turn(calls: ScriptedCalls, call: Call) -> None:
    assert await calls.call(call, *FAILED_ROUND, ok("done")) == "done"


async def test_subscription_waits_for_its_turn(calls: ScriptedCalls) -> None:
    calls.steps = [*FAILED_ROUND, ok("done")]
    attempts = Attempts(monotonic() + DEADLINE_S)
    polling = asyncio.create_task(calls.caller.poll(READ, attempts, lambda body: body))
    await until(lambda: attempts.rounds)
    assert not (await asyncio.wait([polling], timeout=0.2))[0]
    calls.caller._watch.outage._round_at = -inf
    assert await polling == "done"


@pytest.mark.parametrize("call", [WRITE, RENEWAL], ids=["write", "renewal"])
async def test_probes_slow_down_unless_a_program_waits_for_a_write(calls, call, monkeypatch):
    monkeypatch.setattr(leader_watch, "WAITED_S", 0.0)
    monkeypatch.setattr(calls.endpoints, "urls_to_probe", lambda now: [])

    async def probe_and_respond() -> HttpResponse:
        calls.caller._watch._probe_all()
        return ok()

    await calls.call(call, probe_and_respond)
    assert bool(calls.probed) == (call is WRITE)
