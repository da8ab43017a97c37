"""Copies of a read that gets no response from a load balancer."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from time import monotonic

import pytest

from cute_logger.client.errors import (
    UnknownStream,
)
from cute_logger.client.transport import connections
from cute_logger.client.transport.calls.call import Affinity, Call
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.links.failures import NoResponse, NotSent
from cute_logger.client.transport.links.http import HttpPool, HttpResponse
from cute_logger.client.transport.routing.selection import (
    may_be_balancer,
)
from cute_logger.client.transport.silence import hedging
from cute_logger.client.transport.silence.hedging import HedgeBudget
from cute_logger.node.requests.reads.pages import SEARCH_S
from cute_logger.replication.streams.search.search import PAGE_S
from support.routing import (
    BALANCER,
    READ,
    WRITE,
    ScriptedCalls,
    ok,
    refused,
    topology,
)
from support.waiting import DEADLINE_S, until


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> ScriptedCalls:
    """A client behind a balancer, which copies a read after 10 ms."""
    monkeypatch.setattr(hedging, "HEDGE_S", 0.01)
    monkeypatch.setattr(hedging, "CHECK_S", 0.001)
    monkeypatch.setattr(hedging, "QUIET_S", 3600)
    return ScriptedCalls(Endpoints([BALANCER]))


async def frozen() -> HttpResponse:
    await asyncio.sleep(DEADLINE_S)
    pytest.fail("no copy has replaced the request")


async def slow() -> HttpResponse:
    """Respond once the checks for overdue reads have run many times."""
    for _ in range(20):
        await asyncio.sleep(0.005)
    return ok("slow")


def spend(budget: HedgeBudget, now: float = 0.0) -> int:
    return sum(budget.take(now) for _ in range(100))


@pytest.mark.parametrize(
    "call",
    [
        READ,
        replace(READ, method="POST"),
        replace(READ, wait_s=600),
        Call("GET", "/", leader_first=True),
    ],
)
async def test_silent_read_is_copied_on_a_new_connection(calls: ScriptedCalls, call: Call) -> None:
    assert await calls.call(call, frozen, ok("copy")) == "copy"
    assert [request.reuses_connection for request in calls.sent] == [True, False]
    assert not calls.endpoints.by_url[BALANCER].failures
    assert asyncio.current_task().cancelling() == 0


async def test_final_refusal_of_a_copy_ends_the_read(calls: ScriptedCalls) -> None:
    with pytest.raises(UnknownStream):
        await calls.call(READ, frozen, refused(404, "unknown_stream"))


@pytest.mark.parametrize(
    "copy",
    [
        frozen,
        NotSent(),
        NoResponse(),
        refused(429, "throttled"),
        ok(unfit="stalled"),
        ok(cluster="other"),
    ],
)
async def test_long_scan_outlasts_its_copies(calls: ScriptedCalls, copy: object) -> None:
    await calls.call(READ)
    tasks = asyncio.all_tasks()
    assert await calls.call(READ, slow, copy) == "slow"
    assert calls.paths.count(READ.path) == 2, "the probes have failed too"
    assert spend(calls.caller._connections._hedging.budget) == hedging.FIRST_COPIES - 1
    await asyncio.sleep(0)
    assert asyncio.all_tasks() == tasks


async def test_further_copy_needs_a_prompt_probe_or_an_earlier_prompt_copy(
    calls: ScriptedCalls,
) -> None:
    await calls.call(READ, frozen, frozen, NoResponse(), ok())
    assert calls.paths == ["/read", "/read", "/v1/cluster", "/v1/cluster", "/read"]
    calls.caller._connections._hedging.budget.record_outcome(1, 0.0)
    await calls.call(READ, frozen, frozen, ok())
    assert calls.paths == ["/read"] * 3


@pytest.mark.parametrize(
    "call",
    [
        WRITE,
        Call("POST", "/v1/producers"),
        replace(READ, is_costly=True),
        Call("GET", "/", affinity=Affinity()),
        replace(READ, query={"wait_ms": 600_000}, wait_s=600),
    ],
)
async def test_only_overdue_reads_are_copied(calls: ScriptedCalls, call: Call) -> None:
    assert await calls.call(call, slow, ok("copy")) == "slow"


async def test_scan_is_copied_later(calls: ScriptedCalls, monkeypatch: pytest.MonkeyPatch) -> None:
    scan = replace(READ, hedge="scan")
    monkeypatch.setattr(connections, "SCAN_EXTRA_S", 3600)
    assert await calls.call(scan, slow, ok("copy")) == "slow"
    monkeypatch.setattr(connections, "SCAN_EXTRA_S", 0.01)
    assert await calls.call(scan, frozen, ok("copy")) == "copy"


def test_full_page_of_a_scan_ends_well_before_its_copy() -> None:
    assert max(PAGE_S, SEARCH_S) + 0.5 <= hedging.HEDGE_S + hedging.SCAN_EXTRA_S


async def test_copy_of_a_long_poll_does_not_wait(calls: ScriptedCalls) -> None:
    await calls.call(replace(READ, query={"wait_ms": 10}, wait_s=0.01), frozen, ok())
    assert [request.query.get("wait_ms") for request in calls.sent] == ["10", None]


@pytest.mark.usefixtures("calls")
async def test_read_at_the_own_address_of_a_member_is_not_copied() -> None:
    nodes = topology()
    assert await ScriptedCalls(nodes).call(READ, slow, ok("copy")) == "slow"
    assert may_be_balancer(nodes, BALANCER)
    for names in ["n1"], ["n1", "n2"]:
        nodes.learn([(name, BALANCER) for name in names], "n1")
        assert may_be_balancer(nodes, BALANCER)


async def test_response_that_is_arriving_is_not_requested_again(calls: ScriptedCalls) -> None:
    calls.is_receiving = lambda owner: owner is calls.attempts
    assert await calls.call(READ, slow, ok("copy")) == "slow"


async def test_pool_knows_whose_response_is_arriving() -> None:
    writers: list[asyncio.StreamWriter] = []
    pool = HttpPool()
    async with await asyncio.start_server(
        lambda _, writer: writers.append(writer), "127.0.0.1"
    ) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        request = asyncio.create_task(
            pool.request("GET", url, "/", headers={}, body=None, timeout_s=DEADLINE_S, owner=READ)
        )
        await until(lambda: writers and pool.is_waiting("/"))
        assert not pool.is_receiving(READ)
        writers[0].write(b"HTTP/1.1 200 OK\r\nCute-Node: n1\r\nContent-Length: 2\r\n\r\n{")
        await until(lambda: pool.is_receiving(READ))
        assert not pool.is_receiving(WRITE)
        writers[0].write(b"}")
        await request
        writers[0].close()
        await pool.close()


async def test_overloaded_cluster_gets_few_copies(calls: ScriptedCalls) -> None:
    calls.steps = [slow]
    for _ in range(3):
        deadline = monotonic() + DEADLINE_S
        await asyncio.gather(*(calls.caller.call(READ, Attempts(deadline), str) for _ in range(20)))
    unused = spend(calls.caller._connections._hedging.budget)
    assert calls.paths.count(READ.path) + unused == 60 + 6 + hedging.FIRST_COPIES


async def test_all_reads_at_a_frozen_node_get_a_copy(calls: ScriptedCalls) -> None:
    calls.steps = [*[frozen] * 100, ok()]
    deadline = monotonic() + DEADLINE_S
    await asyncio.gather(*(calls.caller.call(READ, Attempts(deadline), str) for _ in range(100)))
    assert len(calls.sent) == 200


def test_budget_is_earned_by_reads_wins_and_quiet_times() -> None:
    budget = HedgeBudget()
    assert spend(budget) == 4
    for _ in range(1000):
        budget.record_read()
    assert spend(budget) == 10
    for copies, winner_s, earned in (3, None, 0), (3, 0.5, 1), (3, 0.1, 5), (99, 0.1, 50):
        budget.record_outcome(copies, winner_s)
        assert spend(budget) == earned
    assert [spend(budget, now) for now in (9, 18, 28)] == [0, 0, 4]


def test_copies_follow_sooner_while_a_node_is_known_to_be_silent() -> None:
    budget = HedgeBudget()
    budget.record_outcome(1, 0.1)
    assert budget.pause_s(1) == 0.3
    budget.record_outcome(1, None)
    assert [budget.pause_s(copies) for copies in (1, 2, 3)] == [1, 2, 4]


def test_silent_node_is_forgotten_after_a_quiet_time() -> None:
    budget = HedgeBudget()
    budget.take(0)
    budget.record_outcome(99, 0.1)
    budget.take(9)
    assert budget.has_silent_node
    assert spend(budget, 19) == hedging.EARNED_COPIES_MAX
    assert not budget.has_silent_node
