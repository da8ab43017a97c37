"""Further requests for a write that gets no response from a load balancer."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from time import monotonic

import pytest
from msgspec import structs

from cute_logger.client.errors import UnknownStream
from cute_logger.client.models.cluster import ClusterInfo
from cute_logger.client.transport.calls.call import Call
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.links.failures import NoResponse, NotSent
from cute_logger.client.transport.links.http import HttpResponse
from cute_logger.client.transport.silence import diagnosis, hedging, write_hedging
from cute_logger.client.transport.silence.diagnosis import Arrival
from cute_logger.client.transport.silence.overtime import LARGE_BYTES
from cute_logger.common.attempts import ATTEMPT_HEADER, Attempt
from support.routing import BALANCER, WRITE, ScriptedCalls, Step, ok, refused, topology, view
from support.waiting import DEADLINE_S, until

NUMBERED = replace(WRITE, hedge="write")
SEQUENCED = replace(NUMBERED, is_numbered=False)
KEYED = replace(SEQUENCED, hedge="keyed_write")
FIRST, DUPLICATE = {"duplicate": False}, {"duplicate": True}
MISSING = refused(404, "unknown_stream")
SILENT = {"last_seen_ms": 2_000}


class Balanced(ScriptedCalls):
    """A client whose probes show `view`, at first with a frozen follower."""

    def __init__(self, endpoints: Endpoints) -> None:
        super().__init__(endpoints)
        self.view = view("n1", n3=SILENT)
        self.confirms_uploads = False
        self.caller._connections._diagnosis._fetch_view = self._probe

    async def _probe(
        self, _url: str, _timeout_s: float, uploads: Mapping[int, Arrival]
    ) -> ClusterInfo:
        await asyncio.sleep(0)
        if self.confirms_uploads:
            for arrival in uploads.values():
                arrival.confirmed_at = monotonic()
        return self.view

    def after(self, requests: int, outcome: HttpResponse | Exception, ticks: int = 10) -> Step:
        """Return a step that ends some checks after the client has sent that many requests."""

        async def respond() -> HttpResponse:
            await until(lambda: len(self.sent) >= requests)
            for _ in range(ticks):
                await asyncio.sleep(0.005)
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

        return respond


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Balanced:
    for module in hedging, write_hedging:
        monkeypatch.setattr(module, "HEDGE_S", 0.01)
    monkeypatch.setattr(write_hedging, "CHECK_S", 0.001)
    monkeypatch.setattr(write_hedging, "UNEXPLAINED_S", 3600)
    monkeypatch.setattr(write_hedging, "OVERDRAFT_S", 3600)
    monkeypatch.setattr(hedging, "QUIET_S", 3600)
    monkeypatch.setattr(diagnosis, "PERIOD_S", 0.001)
    return Balanced(Endpoints([BALANCER]))


async def frozen() -> HttpResponse:
    await asyncio.sleep(DEADLINE_S)
    pytest.fail("nothing has replaced the request")


@pytest.mark.parametrize("call", [NUMBERED, SEQUENCED, KEYED])
async def test_silent_write_is_repeated_on_new_connections(calls: Balanced, call: Call) -> None:
    tasks = asyncio.all_tasks()
    assert await calls.call(call, frozen, frozen, frozen, ok(FIRST)) == FIRST
    assert [request.reuses_connection for request in calls.sent] == [True, False, False, False]
    assert asyncio.current_task().cancelling() == 0
    await until(lambda: asyncio.all_tasks() == tasks)


async def test_numbered_attempt_is_replaced_and_never_copied(calls: Balanced) -> None:
    assert await calls.call(NUMBERED, calls.after(2, ok(1), ticks=0), ok(2)) == 2
    first, second = (Attempt.parse(request.headers[ATTEMPT_HEADER]) for request in calls.sent)
    assert (second.call_id, second.number) == (first.call_id, 2)


@pytest.mark.parametrize("call", [SEQUENCED, KEYED])
@pytest.mark.parametrize(
    "copy",
    [
        ok(DUPLICATE),
        frozen,
        NotSent(),
        NoResponse(),
        refused(429, "throttled"),
        structs.replace(MISSING, headers={**MISSING.headers, "Cute-Unfit": "stalled"}),
    ],
)
async def test_write_that_succeeds_alone_keeps_its_receipt(
    calls: Balanced, call: Call, copy: Step
) -> None:
    assert await calls.call(call, calls.after(2, ok(FIRST), ticks=2), copy) == FIRST


@pytest.mark.parametrize("call", [SEQUENCED, KEYED])
async def test_original_is_no_duplicate_of_its_own_copy(calls: Balanced, call: Call) -> None:
    original = calls.after(2, ok(DUPLICATE), ticks=0)
    assert await calls.call(call, original, calls.after(2, ok(FIRST), ticks=20)) == FIRST


async def test_sequence_needs_no_response_to_the_applied_request(calls: Balanced) -> None:
    assert await calls.call(SEQUENCED, frozen, ok(DUPLICATE)) == FIRST
    transaction = ok(DUPLICATE | {"appends": [DUPLICATE]})
    assert await calls.call(SEQUENCED, frozen, transaction) == FIRST | {"appends": [FIRST]}


@pytest.mark.parametrize("original", [ok(DUPLICATE), NoResponse(), refused(503, "no_leader")])
async def test_reused_key_stays_a_duplicate(calls: Balanced, original: HttpResponse) -> None:
    assert await calls.call(KEYED, calls.after(2, original), ok(DUPLICATE)) == DUPLICATE
    assert len(calls.sent) == 2


async def test_refusal_is_definite_only_if_all_requests_are_refused(calls: Balanced) -> None:
    late = calls.after(2, MISSING, ticks=0)
    for steps, is_unanswered in [
        ((late, NotSent()), False),
        ((late, frozen), True),
        ((frozen, MISSING), True),
    ]:
        calls.caller._connections._pacing.budget.refund(1)
        with pytest.raises(UnknownStream):
            await calls.call(KEYED, *steps)
        assert calls.attempts.unanswered == is_unanswered


@pytest.mark.parametrize("call", [NUMBERED, KEYED])
@pytest.mark.parametrize(
    "members",
    [
        {},
        {"n1": SILENT},
        {"n3": SILENT, "leader": None},
        {"n3": SILENT, "n1": {"append_wait_ms": 900}},
        {"n3": SILENT, "n1": {"fsync_recent_ms": 900}},
    ],
)
async def test_slow_cluster_gets_each_write_once(
    calls: Balanced, call: Call, members: dict
) -> None:
    calls.view = view("n2", **members)
    assert await calls.call(call, calls.after(1, ok("slow")), ok("copy")) == "slow"


async def test_unexplained_silence_allows_one_copy(
    calls: Balanced, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_hedging, "UNEXPLAINED_S", 0.01)
    calls.view = view("n1")
    await calls.call(KEYED, calls.after(2, ok()), frozen)
    assert len(calls.sent) == 2


async def test_write_waits_for_the_recent_latency(calls: Balanced) -> None:
    calls.caller._connections._pacing.record_response(3600, 0, has_helped=False)
    assert await calls.call(KEYED, calls.after(1, ok("slow")), ok("copy")) == "slow"


async def test_copies_are_sent_in_time_for_the_deadline(
    calls: Balanced, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_hedging, "DEADLINE_SHARE", 0.01 / DEADLINE_S)
    monkeypatch.setattr(write_hedging, "PROMPT_S", 0.01)
    calls.caller._connections._pacing.record_response(3600, 0, has_helped=False)
    assert await calls.call(NUMBERED, calls.after(1, ok("slow")), ok("next")) == "slow"
    assert await calls.call(KEYED, frozen, frozen, ok("copy")) == "copy"


async def test_write_outlasts_a_budget_that_went_to_the_frozen_node(
    calls: Balanced, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_hedging, "OVERDRAFT_S", 0.01)
    unlucky = [frozen] * (1 + hedging.FIRST_COPIES)
    assert await calls.call(KEYED, *unlucky, ok("copy")) == "copy"


async def test_numbered_attempts_get_more_time_until_a_slow_one_succeeds(
    calls: Balanced, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "OVERDRAFT_S", "DEADLINE_SHARE", "PROMPT_S":
        monkeypatch.setattr(write_hedging, name, 0)
    assert await calls.call(NUMBERED, lambda: asyncio.sleep(0.05, ok("slow"))) == "slow"
    assert len(calls.sent) <= 9


@pytest.mark.parametrize("call", [NUMBERED, KEYED])
async def test_write_whose_response_is_arriving_is_not_repeated(
    calls: Balanced, call: Call
) -> None:
    calls.is_receiving = lambda owner: owner is calls.attempts
    assert await calls.call(call, calls.after(1, ok("slow")), ok("copy")) == "slow"


@pytest.fixture
def upload(monkeypatch: pytest.MonkeyPatch) -> Call:
    """A write that takes an hour on the slowest link."""
    monkeypatch.setattr(write_hedging, "SLOW_LINK_BYTES_PER_S", 1)
    return replace(KEYED, body=bytes(3600))


async def test_upload_is_copied_only_once_the_link_has_proved_fast(
    calls: Balanced, upload: Call
) -> None:
    with pytest.raises(UnknownStream):
        await calls.call(upload, MISSING)  # a refusal may precede the end of the body
    assert await calls.call(upload, calls.after(1, ok("slow")), ok("copy")) == "slow"
    assert await calls.call(upload, frozen, ok("copy")) == "copy"


async def test_upload_is_copied_after_a_silent_attempt(calls: Balanced, upload: Call) -> None:
    assert await calls.call(upload, NoResponse(), frozen, ok("copy")) == "copy"


async def test_write_waits_for_the_uploads_of_other_calls(calls: Balanced, upload: Call) -> None:
    other = asyncio.create_task(calls.call(upload, frozen))
    await until(lambda: calls.sent)
    assert await calls.call(KEYED, calls.after(1, ok("slow")), ok("copy")) == "slow"
    other.cancel()
    assert await calls.call(KEYED, frozen, ok("copy")) == "copy"


@pytest.fixture
def large(calls: Balanced, monkeypatch: pytest.MonkeyPatch) -> Call:
    """A large write, over a link that has proved fast, to a cluster without a visible fault."""
    monkeypatch.setattr(write_hedging, "UNEXPLAINED_S", 0.01)
    monkeypatch.setattr(write_hedging, "UPLOAD_BYTES_PER_S", float("inf"))
    monkeypatch.setattr(write_hedging, "SLOW_LINK_BYTES_PER_S", float("inf"))
    calls.view = view("n1")
    return replace(SEQUENCED, body=bytes(LARGE_BYTES + 1))


async def test_first_attempt_of_a_large_write_is_not_copied(calls: Balanced, large: Call) -> None:
    assert await calls.call(large, calls.after(1, ok("slow")), ok("copy")) == "slow"


async def test_silent_node_of_long_ago_causes_no_copy_of_a_large_write(
    calls: Balanced, large: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_hedging, "UNEXPLAINED_S", 0)
    pacing = calls.caller._connections._pacing
    pacing.budget.has_silent_node = True
    await until(lambda: pacing.diagnosis.poll(BALANCER))
    assert await calls.call(large, calls.after(1, ok("slow")), ok("copy")) == "slow"


async def test_large_write_that_is_lost_twice_is_copied(calls: Balanced, large: Call) -> None:
    assert await calls.call(large, NoResponse(), frozen, ok("copy")) == "copy"


async def test_resent_upload_gets_only_one_copy(calls: Balanced, large: Call) -> None:
    steps = NoResponse(), calls.after(3, ok("slow")), frozen, ok("second copy")
    assert await calls.call(large, *steps) == "slow"
    assert len(calls.sent) == 3


async def test_resent_upload_that_a_node_confirms_is_not_copied(
    calls: Balanced, large: Call
) -> None:
    calls.confirms_uploads = True
    assert await calls.call(large, NoResponse(), calls.after(2, ok("slow")), ok("copy")) == "slow"


async def test_confirmation_delays_no_copy_while_a_node_is_silent(
    calls: Balanced, large: Call
) -> None:
    calls.confirms_uploads = True  # as after a previous batch of the same size
    calls.view = view("n1", n3=SILENT)
    assert await calls.call(large, frozen, ok("copy")) == "copy"

    calls.view = view("n1")  # only the prompt copy shows that a node is silent
    pacing = calls.caller._connections._pacing
    await until(lambda: pacing.diagnosis.poll(BALANCER) is diagnosis.Cause.UNEXPLAINED)
    pacing.budget.has_silent_node = True
    assert await calls.call(large, frozen, ok("copy")) == "copy"


async def test_confirmation_delays_no_copy_of_a_smaller_write(calls: Balanced, large: Call) -> None:
    calls.confirms_uploads = True
    smaller = replace(large, body=bytes(LARGE_BYTES))
    assert await calls.call(smaller, frozen, ok("copy")) == "copy"


async def write_at_once(calls: Balanced, count: int) -> None:
    deadline = monotonic() + DEADLINE_S
    await asyncio.gather(*(calls.caller.call(KEYED, Attempts(deadline), str) for _ in range(count)))


async def test_useless_copies_of_writes_are_limited(calls: Balanced) -> None:
    calls.steps = [*[calls.after(51, ok())] * 50, frozen]
    await write_at_once(calls, 50)
    assert len(calls.sent) <= 50 + 5 + hedging.FIRST_COPIES


async def test_all_writes_at_a_frozen_node_get_a_copy(calls: Balanced) -> None:
    calls.steps = [*[frozen] * 50, ok()]
    await write_at_once(calls, 50)
    assert len(calls.sent) == 100


@pytest.mark.usefixtures("calls")
async def test_write_at_the_own_address_of_a_member_is_not_hedged() -> None:
    direct = Balanced(topology())
    assert await direct.call(KEYED, direct.after(1, ok("slow")), ok("copy")) == "slow"
