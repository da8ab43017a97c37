"""The session token: its advance, its use in reads, and the end of a session."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from time import monotonic

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.errors import (
    SessionLost,
    UnknownStream,
)
from cute_logger.client.transport.call import Call
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.endpoints import Endpoints, Probe
from cute_logger.client.transport.failures import NotSent
from cute_logger.client.transport.freshness import NO_SESSION, SESSION, Freshness
from cute_logger.client.transport.http import HttpResponse
from cute_logger.client.transport.retry import Attempts
from cute_logger.client.transport.selection import (
    candidates,
)
from cute_logger.client.transport.session import Session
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
        (Freshness(session="preferred"), None, "5"),
        (Freshness(3, session="preferred"), "5", "5"),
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
    calls.session.feature_level = 9
    await calls.call(READ, refused(503, "not_caught_up", log_end=8), ok())
    assert [request.query.get("after") for request in calls.sent] == ["9", None]
    assert calls.session.token == calls.session.preferred_index == 0
    assert calls.session.feature_level == calls.endpoints.term == 0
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
    assert (child.sent[1].node, child.sent[1].query) == (N2, {"after": "5"})
    assert candidates(parent.endpoints) == [N1, N2, N3]


def preferences(calls: ScriptedCalls) -> list[tuple[int, ...]]:
    """Return the preferred index and the wait in ms of each request."""
    values = [request.headers.get("Cute-Prefer-Index", "") for request in calls.sent]
    return [tuple(map(int, value.split(";"))) if value else () for value in values]


@pytest.mark.parametrize(
    ("freshness", "after_append", "after_trim"),
    [
        (SESSION, 0, 7),
        (Freshness(3), 0, 7),
        (Freshness(after=0), 0, 0),
        (Freshness(session="preferred"), 5, 7),
        (Freshness(after=3, session="in_query"), 0, 7),
        (NO_SESSION, 0, 0),
        (None, 0, 0),
    ],
)
def test_index_that_a_read_prefers(
    freshness: Freshness | None, after_append: int, after_trim: int
) -> None:
    session = Session()
    session.advance(5)
    assert session.index_to_prefer(freshness) == after_append
    session.observe(7)
    session.observe(6)
    session.waive(6)
    assert session.index_to_prefer(freshness) == after_trim
    assert replace(session, is_strict=True).index_to_prefer(freshness) == 0


@pytest.mark.parametrize("call", [READ, WRITE])
async def test_default_client_prefers_every_state_that_it_has_seen(call: Call) -> None:
    calls = ScriptedCalls(topology())
    await calls.call(call, ok(index=5))
    await calls.call(Call("GET", "/v1/cluster", leader_first=True), ok(index=6))
    await calls.call(READ, ok(index=5))
    ((index, _),) = preferences(calls)
    assert index == calls.session.token == 5
    assert calls.sent[0].query == {}
    await calls.call(Call.read("/", {}, Freshness(1)), ok(index=7))
    assert calls.session.index == 7, "a read with an index makes its state required"


async def test_attempts_share_one_short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = ScriptedCalls(topology())
    calls.session.observe(5)
    await calls.call(READ, lambda: asyncio.sleep(0.06, refused(503, "not_ready")), ok())
    assert preferences(calls)[1][1] <= 850
    monkeypatch.setattr("cute_logger.client.transport.caller.PREFERRED_S", 3600)
    await calls.call(READ, timeout_s=600)
    assert 200_000 < preferences(calls)[0][1] <= 300_000


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> ScriptedCalls:
    """A client that has seen index 5, and has time for all repetitions of a read."""
    monkeypatch.setattr("cute_logger.client.transport.caller.PREFERRED_S", DEADLINE_S)
    monkeypatch.setattr("cute_logger.client.transport.caller.REPEAT_PAUSES_S", (0, 0))
    calls = ScriptedCalls(topology())
    calls.session.observe(5)
    return calls


@pytest.mark.parametrize("stale", [ok(index=4), refused(404, "unknown_stream", index=4)])
async def test_stale_read_is_repeated(patient: ScriptedCalls, stale: HttpResponse) -> None:
    assert await patient.call(READ, stale, stale, ok("fresh", index=5)) == "fresh"
    assert patient.nodes == [N1] * 3


async def test_read_is_not_repeated_after_its_wait(
    patient: ScriptedCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cute_logger.client.transport.caller.PREFERRED_S", 0)
    assert await patient.call(READ, ok("stale", index=4), ok(index=5)) == "stale"


async def test_stale_response_is_the_last_resort(patient: ScriptedCalls) -> None:
    assert await patient.call(READ, ok("stale", index=4), NotSent()) == "stale"
    await patient.call(READ, ok(index=4))
    assert preferences(patient) == [()]
    assert patient.session.token == 5


async def test_allowance_for_a_slow_response_does_not_shorten_the_wait(
    patient: ScriptedCalls,
) -> None:
    listing = replace(READ, wait_s=2 * DEADLINE_S)
    assert await patient.call(listing, ok("stale", index=4), ok("fresh", index=5)) == "fresh"
    assert preferences(patient)[0][1] > 0


@pytest.mark.parametrize(("query", "is_extended"), [({}, False), ({"wait_ms": 9_000_000}, True)])
async def test_only_a_long_poll_extends_the_time_of_a_repetition(
    patient: ScriptedCalls, query: dict[str, int], is_extended: bool
) -> None:
    call = replace(READ, query=query, wait_s=9_000)
    await patient.call(call, ok(index=4), ok(index=5), timeout_s=90_000)
    assert (patient.sent[1].timeout_s > DEADLINE_S + 1) == is_extended


def test_own_token_is_not_taken_for_a_forged_index() -> None:
    session = Session()
    session.observe(5)
    assert not session.may_be_forged(5)
    assert session.may_be_forged(6)


async def test_scan_that_began_too_early_is_repeated(patient: ScriptedCalls) -> None:
    page = {"counts": [], "records": [], "cursor": None, "coverage": 1.0, "high_watermark": 0}
    async with AsyncClient(N1, timeout=DEADLINE_S) as log:
        log._caller = patient.caller
        for scan in lambda: log.count("s"), lambda: log.search_page("s", "i", eq=b"k"):
            index = log.session_token + 1
            patient.session.observe(index)
            patient.sent.clear()
            patient.steps = [ok(page | {"index": at}, index=index) for at in (index - 1, index)]
            await scan()
            assert len(patient.sent) == 2
