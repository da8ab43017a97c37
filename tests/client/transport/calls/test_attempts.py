"""The attempts of one call: where they go, what they teach, and when they end."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from time import monotonic

import pytest
from msgspec import structs

from cute_logger.client.errors import (
    BatchTooLarge,
    ClusterUnreachable,
    CuteError,
    DiskFull,
    Forbidden,
    NoLeader,
    NotReady,
    OutcomeUnknown,
    ShuttingDown,
    UnknownStream,
)
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.calls.call import Affinity, Call
from cute_logger.client.transport.calls.freshness import Freshness
from cute_logger.client.transport.calls.retry import Attempts, Retries
from cute_logger.client.transport.calls.retry_warnings import RetryWarnings
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.links.failures import NoResponse, NotSent, RefusedByProxy
from cute_logger.client.transport.links.framed_pool import FramedAppend
from cute_logger.client.transport.links.http import HttpResponse
from cute_logger.client.transport.links.proxies import proxy_refusal
from cute_logger.client.transport.routing.leader_watch import Waiting
from cute_logger.client.transport.routing.selection import (
    candidates,
)
from support.routing import (
    BALANCER,
    MEMBERS,
    N1,
    N2,
    N3,
    READ,
    WRITE,
    ScriptedCalls,
    ok,
    refused,
    topology,
)

APPEND = replace(WRITE, framed=FramedAppend("s"), body=b"")


def from_proxy(status: int) -> RefusedByProxy:
    return RefusedByProxy(proxy_refusal(BALANCER, status, None))


async def test_round_asks_each_node_once() -> None:
    calls = ScriptedCalls(topology())
    await calls.call(WRITE, *[refused(503, "not_ready")] * 7, ok())
    assert calls.nodes == [N1, N2, N3, N1, N2, N3, N1, N2]
    assert calls.attempts.rounds == 2


def test_pause_follows_a_round_and_never_passes_the_deadline() -> None:
    retries = Retries(READ, Attempts(10.0), 0.0)
    assert retries.pause_after(NoLeader(""), 0.0, all_tried=False) == 0
    retries.begin_round(1.0)
    assert retries.round_began == 1.0
    assert 0.05 <= retries.pause_after(NoLeader(""), 1.0, all_tried=True) <= 0.1
    assert retries.pause_after(NoLeader(""), 9.96, all_tried=True) is None


async def test_nothing_is_sent_after_the_deadline() -> None:
    calls = ScriptedCalls(topology())
    with pytest.raises(ClusterUnreachable):
        await calls.call(WRITE, timeout_s=0)
    assert calls.sent == []


@pytest.mark.parametrize("failure", [NotSent(), NoResponse(), ok(cluster="other")])
async def test_failed_node_becomes_unavailable(failure: Exception | HttpResponse) -> None:
    calls = ScriptedCalls(topology())
    await calls.call(READ)
    assert await calls.call(WRITE, failure, ok("second")) == "second"
    assert candidates(calls.endpoints) == [N2, N3]


@pytest.mark.parametrize(
    ("failure", "may_be_applied"),
    [
        (NotSent(), False),
        (refused(503, "no_leader"), False),
        (NoResponse(), True),
        (refused(504, "outcome_unknown", side_effect="unknown"), True),
        (structs.replace(ok(), body=b"{"), True),
        (ok(cluster="other"), True),
    ],
)
async def test_attempt_that_may_be_applied_is_recorded(
    failure: Exception | HttpResponse, may_be_applied: bool
) -> None:
    calls = ScriptedCalls(topology())
    await calls.call(READ)
    await calls.call(WRITE, failure, refused(503, "no_leader"), ok())
    assert calls.attempts.unanswered == may_be_applied


@pytest.mark.parametrize("option", [{"repeatable": False}, {"is_sent_once": True}])
async def test_unrepeatable_write_is_resent_only_if_it_was_not_sent(
    option: dict[str, bool],
) -> None:
    calls = ScriptedCalls(topology())
    with pytest.raises(OutcomeUnknown):
        await calls.call(replace(WRITE, **option), NotSent(), NoResponse(), ok())
    assert calls.nodes == [N1, N2]


@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_only_the_leader_refuses_a_call_that_is_sent_once_for_certain(node: str) -> None:
    calls = ScriptedCalls(topology())
    refusal = refused(503, "shutting_down")
    refusal.headers["Cute-Node"] = node
    with pytest.raises(ShuttingDown):
        await calls.call(replace(WRITE, is_sent_once=True), refusal, ok())
    assert calls.attempts.unanswered == (node == "n2")


@pytest.mark.parametrize("failure", [UnknownStream(""), DiskFull("")])
def test_lasting_refusal_is_final(failure: CuteError) -> None:
    assert Retries(WRITE, Attempts(1.0), 0.0).is_final(failure)


@pytest.mark.parametrize(
    ("call", "refusal"), [(READ, NoLeader("")), (WRITE, OutcomeUnknown("", request_id="r1"))]
)
def test_error_of_a_node_is_reported_instead_of_a_timeout(call: Call, refusal: CuteError) -> None:
    retries = Retries(call, Attempts(1.0, unanswered=True), 0.0)
    silence = OutcomeUnknown("no response")
    retries.record_failure(N1, refusal)
    retries.record_failure(N2, silence)
    assert retries.timeout_error(silence) is refusal


async def test_proxies_end_a_call_only_by_refusing_at_all_given_urls_in_one_round() -> None:
    calls = ScriptedCalls(Endpoints([N1, N2]))
    await calls.call(READ, from_proxy(403), NotSent(), NotSent(), from_proxy(403), ok())
    assert calls.nodes[:4] == [N1, N2, N1, N2]
    with pytest.raises(Forbidden):
        await calls.call(READ, from_proxy(403), from_proxy(403), ok())


async def test_optional_call_waits_for_a_node_but_not_for_an_unreachable_proxy() -> None:
    optional = replace(READ, is_optional=True)
    calls = ScriptedCalls(Endpoints([N1, N2]))
    await calls.call(optional, from_proxy(403), refused(503, "no_leader"), ok())
    calls = ScriptedCalls(Endpoints([N1, N2]))
    with pytest.raises(Forbidden):
        await calls.call(optional, from_proxy(403), NotSent(), ok())


async def test_batch_too_large_for_one_proxy_fails_after_one_round() -> None:
    calls = ScriptedCalls(Endpoints([N1, N2]))
    with pytest.raises(BatchTooLarge):
        await calls.call(WRITE, from_proxy(413), NotSent(), ok())
    assert candidates(calls.endpoints) == [N1]


async def test_write_follows_a_hint_to_the_leader() -> None:
    calls = ScriptedCalls(topology())
    await calls.call(WRITE, refused(503, "no_leader", leader="n3", leader_http=N3), ok())
    assert calls.nodes == [N1, N3]


@pytest.mark.usefixtures("frames_at_once")
async def test_append_is_forwarded_over_http_while_the_leader_is_unavailable() -> None:
    calls = ScriptedCalls(topology())
    connections = calls.caller._connections
    connections.framed = None  # any use fails
    assert not connections._must_forward(NoLeader(""))
    calls.endpoints.record_failure(N1, monotonic())
    assert connections._must_forward(NoLeader(""))
    assert not connections._must_forward(UnknownStream(""))
    await calls.call(APPEND)
    assert calls.nodes == [N2]


async def test_node_gets_a_share_of_the_time_of_an_attempt() -> None:
    calls = ScriptedCalls(topology())
    call = replace(WRITE, tells_timeout=True, wait_s=4, body=bytes(2 << 20))
    await calls.call(call, timeout_s=600)
    assert calls.sent[0].query["timeout_ms"] == "12000"
    await calls.call(call, timeout_s=10)
    assert int(calls.sent[0].query["timeout_ms"]) <= 8000


async def test_response_of_an_unfit_node_is_the_last_resort() -> None:
    stale = ok("stale", unfit="stalled")
    assert await ScriptedCalls(topology()).call(READ, stale, ok("fresh")) == "fresh"
    assert await ScriptedCalls(topology()).call(READ, stale, refused(503, "not_ready")) == "stale"
    assert await ScriptedCalls(topology()).call(READ, stale, ok(unfit="stalled")) == "stale"
    assert await ScriptedCalls(topology()).call(WRITE, stale, ok("twice")) == "stale"


@pytest.mark.parametrize("first", [refused(503, "not_ready"), ok(unfit="stalled")])
async def test_long_poll_waits_once_for_all_nodes(first: HttpResponse) -> None:
    calls = ScriptedCalls(topology("followers"))
    poll = replace(READ, query={"wait_ms": 5000}, wait_s=5)
    await calls.call(poll, lambda: asyncio.sleep(0.03, first), ok())
    assert int(calls.sent[1].query.get("wait_ms", 0)) <= 4980


async def test_eight_consecutive_reads_go_to_one_follower() -> None:
    calls = ScriptedCalls(topology("followers"))
    served = []
    for _ in range(23):
        await calls.call(READ)
        served += calls.nodes
        await calls.call(WRITE)
        assert calls.nodes == [N1]
    assert served[7:] in ([N2] * 8 + [N3] * 8, [N3] * 8 + [N2] * 8)


def test_clients_and_streams_begin_at_different_followers() -> None:
    clients = [ClusterCaller(topology("followers")).subscriptions for _ in range(64)]
    assert {client._rotation_of("s") % 2 for client in clients} == {0, 1}
    assert {clients[0]._rotation_of(stream) % 2 for stream in "abcdefgh"} == {0, 1}


async def test_first_response_binds_a_series() -> None:
    calls = ScriptedCalls(Endpoints([BALANCER]))
    call = Call("GET", "/", affinity=Affinity())
    await calls.call(call, ok(node="n3"))
    await calls.call(call, ok(node="n2"))
    assert call.affinity == Affinity(BALANCER, "n3")


async def test_unconfirmed_nodes_are_probed_when_all_others_fail() -> None:
    calls = ScriptedCalls(Endpoints([BALANCER]))
    calls.endpoints.learn(MEMBERS.items(), "n1")
    with pytest.raises(Forbidden):
        await calls.call(READ, from_proxy(403))
    assert calls.probed == [N1, N2, N3]


@pytest.mark.parametrize(
    ("code", "index", "is_excluded"),
    [
        ("not_caught_up", 5, True),
        ("not_caught_up", 6, False),
        ("shutting_down", 6, True),
        ("not_ready", 5, False),
    ],
)
async def test_lagging_or_stopping_node_is_excluded_unless_the_index_is_forged(
    code: str, index: int, is_excluded: bool
) -> None:
    calls = ScriptedCalls(topology("followers"))
    calls.session.advance(5)
    await calls.call(Call.read("/", {}, Freshness(index)), refused(503, code), ok())
    assert calls.endpoints.is_excluded_from_reads(calls.nodes[0]) == is_excluded


async def test_timeout_on_a_forged_index_only_has_the_node_probed() -> None:
    calls = ScriptedCalls(topology())

    async def time_out() -> HttpResponse:
        calls.attempts.deadline = monotonic()
        raise NoResponse

    with pytest.raises(ClusterUnreachable):
        await calls.call(Call.read("/", {}, Freshness(99)), time_out)
    assert candidates(calls.endpoints) == [N1, N2, N3]
    assert calls.probed == [N1]


async def test_watch_is_given_what_each_attempt_waits_for() -> None:
    calls = ScriptedCalls(topology("followers"))
    calls.session.advance(5)
    watched: list[Waiting] = []
    calls.caller._watch.begin = watched.append
    await calls.call(Call.read("/", {"consistency": "linearizable"}))
    await calls.call(Call.read("/", {}, Freshness(7)))
    await calls.call(replace(WRITE, wait_s=600))
    await calls.call(replace(WRITE, repeatable=False))
    facts = [(each.index, each.needs_leader_index, each.is_held, each.writes) for each in watched]
    assert facts == [(5, True, True, False), (7, False, True, False), (0, False, False, True)]
    assert watched[2].since > monotonic()


@pytest.mark.parametrize(
    ("refusal", "warnings"),
    [
        (NotReady("any text", facts={"reason": "feature_level"}), 1),
        (NotReady("any text"), 0),
    ],
)
def test_low_feature_level_is_logged_once_after_four_rounds(
    refusal: NotReady, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    retries = Retries(WRITE, Attempts(0.0), 0.0)
    retries.record_failure(N1, refusal)
    log = RetryWarnings(has_ca=False)
    for expected in 0, 0, 0, warnings, warnings:
        retries.begin_round(0.0)
        log.log_cause(retries)
        assert len(caplog.records) == expected
