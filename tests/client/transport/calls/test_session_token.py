"""The session token: its advance, its use in reads, and the end of a session."""

from __future__ import annotations

from dataclasses import replace
from time import monotonic

import pytest

from cute_logger.client.errors import (
    SessionLost,
    UnknownStream,
)
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.calls.call import Call
from cute_logger.client.transport.calls.freshness import NO_SESSION, SESSION, Freshness
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.calls.session import Session
from cute_logger.client.transport.endpoints import Endpoints, Probe
from cute_logger.client.transport.links.failures import NotSent
from cute_logger.client.transport.routing.selection import (
    candidates,
)
from support.routing import (
    BALANCER,
    N1,
    N2,
    N3,
    READ,
    WRITE,
    ScriptedCalls,
    ok,
    refused,
    topology,
    view,
)
from support.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("freshness", "by_default", "with_read_from"),
    [
        (SESSION, "5", "5"),
        (Freshness(3), "5", "5"),
        (Freshness(7), "7", "7"),
        (Freshness(after=3), "3", "5"),
        (Freshness(after=0), "0", "5"),
        (Freshness(after=7), "7", "7"),
        (Freshness(after=3, session="in_query"), "3", "3"),
        (NO_SESSION, None, None),
    ],
)
async def test_index_that_a_read_requires(
    freshness: Freshness, by_default: str | None, with_read_from: str | None
) -> None:
    for read_from, expected in (None, by_default), ("followers", with_read_from):
        calls = ScriptedCalls(topology(read_from))
        calls.session.advance(5)
        await calls.call(Call.read("/", {"after": freshness.after}, freshness))
        assert calls.sent[0].query.get("after") == expected


@pytest.mark.parametrize("call", [READ, WRITE])
async def test_results_and_final_refusals_advance_the_token(call: Call) -> None:
    calls = ScriptedCalls(topology("leader"))
    await calls.call(call, refused(503, "not_ready", index=99), ok(index=5))
    assert calls.session.index == 5
    assert calls.endpoints.has_applied(calls.nodes[-1], 5) == (call is READ)
    with pytest.raises(UnknownStream):
        await calls.call(call, refused(404, "unknown_stream", index=7))
    await calls.call(call, ok(index=6))
    assert calls.session.index == 7


async def test_token_beyond_the_log_starts_a_new_session() -> None:
    calls = ScriptedCalls(topology(n2=Probe(0.001, applied_index=9)))
    calls.session.advance(9)
    await calls.call(READ, refused(503, "not_caught_up", log_end=8), ok())
    assert [request.query.get("after") for request in calls.sent] == ["9", None]
    assert calls.session.token == calls.session.index == 0
    assert calls.endpoints.term == 0
    assert not calls.endpoints.has_applied(N2, 9)


@pytest.mark.parametrize(("freshness", "log_end"), [(Freshness(99), 9), (Freshness(after=99), 8)])
async def test_forged_index_fails_only_its_own_read(freshness: Freshness, log_end: int) -> None:
    calls = ScriptedCalls(topology())
    calls.session.advance(9)
    with pytest.raises(SessionLost):
        await calls.call(
            Call.read("/", {}, freshness), refused(503, "not_caught_up", 20, log_end=log_end), ok()
        )
    assert calls.session.index == 9


async def test_cluster_is_replaced_after_a_round_in_which_only_another_responds() -> None:
    calls = ScriptedCalls(topology())
    await calls.call(READ)
    calls.session.advance(9)
    await calls.call(READ, ok(cluster="new"), ok(cluster="new"), refused(503, "not_ready"), ok())
    assert calls.session.index == 9
    await calls.call(READ, ok(cluster="new"))
    assert [request.headers["Cute-Cluster"] for request in calls.sent] == ["c", "c", "c", "new"]
    assert calls.session.index == calls.endpoints.term == 0
    with pytest.raises(SessionLost):
        await calls.caller.call(WRITE, Attempts(monotonic() + DEADLINE_S, cluster="c"), str)


async def test_learnt_address_cannot_replace_the_cluster() -> None:
    calls = ScriptedCalls(topology(given=[N1]))
    await calls.call(READ)
    await calls.call(READ, NotSent(), ok(cluster="new"), ok(cluster="new"), ok())
    assert [request.headers["Cute-Cluster"] for request in calls.sent] == ["c"] * 4


def test_view_of_a_fenced_cluster_is_ignored() -> None:
    caller = ClusterCaller(Endpoints([BALANCER]))
    caller.update_cluster_view(replace(view("n1"), fenced_by="new"))
    assert caller.urls == [BALANCER]


async def test_child_of_a_fork_continues_with_a_copy() -> None:
    parent, child = ScriptedCalls(topology()), ScriptedCalls(Endpoints([N1]))
    parent.session.advance(5)
    child.caller.inherit_from(parent.caller)
    parent.session.advance(6)
    await child.call(READ, NotSent(), ok())
    assert (child.sent[1].node, child.sent[1].query) == (N2, {"consistency": "local", "after": "5"})
    assert candidates(parent.endpoints) == [N1, N2, N3]


@pytest.mark.parametrize("call", [READ, WRITE])
async def test_default_client_does_not_wait_for_a_state_that_it_has_only_seen(call: Call) -> None:
    calls = ScriptedCalls(topology())
    await calls.call(call, ok(index=5))
    await calls.call(Call("GET", "/v1/cluster", leader_first=True), ok(index=6))
    assert await calls.call(READ, ok("stale", index=4), ok(index=5)) == "stale"
    assert calls.session.token == 5
    assert calls.sent[0].query == {"consistency": "local"}
    await calls.call(Call.read("/", {}, Freshness(1)), ok(index=7))
    assert calls.session.index == 7, "a read with an index makes its state required"


def test_own_token_is_not_taken_for_a_forged_index() -> None:
    session = Session()
    session.observe(5)
    assert not session.may_be_forged(5)
    assert session.may_be_forged(6)
