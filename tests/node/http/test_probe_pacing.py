"""Only the repeated probes of many clients wait, and never for news of a new leader."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from cute_logger.client.transport.endpoints import RECHECK_S
from cute_logger.client.transport.routing.leader_watch import POLL_CHECK_S, WAITED_S
from cute_logger.node.http import probe_pacing
from cute_logger.node.http.probe_pacing import PROBING_MAX, REPEAT_S, ROUTINE_MAX, ProbePacing

pytestmark = pytest.mark.slow


@pytest.fixture
def status():
    return SimpleNamespace(term=1, is_leader=False, member_ids=["n1", "n2", "n3"])


@pytest.fixture
def pacing(status, monkeypatch):
    monkeypatch.setattr(probe_pacing, "REPEAT_S", 3600)
    monkeypatch.setattr(probe_pacing, "DELAY_S_MAX", 3600)
    replica = SimpleNamespace(status=status)
    return ProbePacing(SimpleNamespace(replica=replica, live_replica=lambda: replica))


async def count_delayed(pacing, connections) -> int:
    probes = [asyncio.create_task(pacing.pace(each)) for each in connections]
    await asyncio.sleep(0)
    delayed = [each for each in probes if each.cancel()]
    await asyncio.wait(probes)
    return len(delayed)


@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("member_count", [3, 5, 7])
async def test_limit_is_divided_among_the_members(pacing, status, member_count, is_leader) -> None:
    status.member_ids = list(range(member_count))
    status.is_leader = is_leader
    assert await count_delayed(pacing, ROUTINE_MAX * list(range(200))) == 0
    assert await count_delayed(pacing, range(200)) == 200 - PROBING_MAX // member_count
    assert await count_delayed(pacing, range(200)) == 200
    assert await count_delayed(pacing, ["new"]) == 0


async def test_few_callers_never_wait(pacing) -> None:
    assert await count_delayed(pacing, 100 * list(range(20))) == 0


async def test_routine_checks_of_a_long_poll_never_wait(pacing, monkeypatch) -> None:
    monkeypatch.setattr(probe_pacing, "REPEAT_S", REPEAT_S)
    monkeypatch.setattr(probe_pacing, "PROBING_MAX", 0)
    poll_checks = [number * (POLL_CHECK_S + WAITED_S) for number in range(40)]
    follower_checks = [number * RECHECK_S for number in range(20)]
    loop = asyncio.get_running_loop()
    with monkeypatch.context() as patch:
        for now in sorted(poll_checks + follower_checks):
            patch.setattr(loop, "time", lambda now=now: now)
            assert await count_delayed(pacing, ["reader"]) == 0


async def test_new_leader_responds_at_first_without_a_delay(pacing, status) -> None:
    await count_delayed(pacing, (ROUTINE_MAX + 1) * list(range(200)))
    waiting = asyncio.create_task(pacing.pace(0))
    await asyncio.sleep(0)
    assert not waiting.done()
    status.term = 2
    status.is_leader = True
    await asyncio.wait_for(waiting, 60)
    assert await count_delayed(pacing, ROUTINE_MAX * list(range(200))) == 0
    assert await count_delayed(pacing, range(200)) == 200


async def test_delays_end_with_the_flood(pacing, monkeypatch) -> None:
    await count_delayed(pacing, (ROUTINE_MAX + 1) * list(range(200)))
    monkeypatch.setattr(probe_pacing, "REPEAT_S", 0.01)
    await asyncio.sleep(0.02)
    assert await count_delayed(pacing, [0, 0, 0]) == 0


async def test_delayed_probe_gets_a_current_status(node, monkeypatch) -> None:
    monkeypatch.setattr(probe_pacing, "REPEAT_S", 3600)
    monkeypatch.setattr(probe_pacing, "PROBING_MAX", 0)
    for _ in range(ROUTINE_MAX):
        first = await node.call("GET", "/v1/cluster", status=200)
    second = await node.call("GET", "/v1/cluster", status=200)
    passed_ms = second["nodes"][0]["uptime_ms"] - first["nodes"][0]["uptime_ms"]
    assert passed_ms >= 500
