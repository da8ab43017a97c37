"""A follower's handling of the leader's responses to workers, without nodes."""

from __future__ import annotations

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgpack
import pytest
from aiohttp import web
from yarl import URL

from cute_logger.common.units import MiB
from cute_logger.node.http import forwarded_jobs
from cute_logger.node.http.bodies import JSON, MSGPACK
from cute_logger.node.http.forwarded_jobs import (
    SHORT_OF_ROOM,
    JobsReply,
    UnwantedJobs,
    drop_jobs,
    jobs_header,
    return_jobs,
)
from cute_logger.node.http.leader_watch import NotConnected, ResponseLost
from cute_logger.node.requests.budgets import SMALL_BYTES, Budget, ResponseBudget

PATH = "/v1/groups/g/streams/s/jobs"
OFFSETS = [3, 4, 1_000]


@pytest.fixture
def budget() -> ResponseBudget:
    return ResponseBudget(32 * MiB, Budget("bodies", MiB))


@pytest.fixture(autouse=True)
def proof_of_continuation(monkeypatch) -> None:
    monkeypatch.setattr(forwarded_jobs, "continuation_header", lambda _: {"Continued": "proof"})


def reply_of(size: int, headers: dict[str, str]) -> SimpleNamespace:
    content = SimpleNamespace(read=AsyncMock(return_value=b"body"))
    return SimpleNamespace(content_length=size, headers=headers, content=content)


def check_return(unwanted: UnwantedJobs) -> None:
    sent = unwanted.return_request(SimpleNamespace(rel_url=URL(f"{PATH}?timeout_ms=1")))
    assert (sent.method, sent.path) == ("POST", PATH)
    assert sent.headers == {"Content-Type": JSON, "Continued": "proof"}  # so it needs no quota
    assert json.loads(sent.body) == {"returned": [{"lease": 7, "offsets": OFFSETS}]}


def test_header_is_left_out_if_a_proxy_might_refuse_it() -> None:
    assert [len(text) for text in jobs_header(10, range(1_499)).values()] == [3_000]
    assert not jobs_header(100, range(1_499))


async def test_large_jobs_without_room_stay_unread_and_are_returned(budget) -> None:
    budget.count_unsent(budget.bytes_max)
    reply = reply_of(SMALL_BYTES + 1, jobs_header(7, OFFSETS))
    with pytest.raises(UnwantedJobs, match=f"{SMALL_BYTES + 1} bytes") as unwanted:
        await JobsReply(budget).read(reply)
    assert (unwanted.value.size, reply.content.read.called) == (SMALL_BYTES + 1, False)
    check_return(unwanted.value)


@pytest.mark.parametrize(
    ("size", "has_header", "has_room", "counted"),
    [
        (SMALL_BYTES, True, False, 0),
        (None, True, False, 0),
        (MiB, True, True, MiB),
        (MiB, False, False, MiB),
    ],
)
async def test_other_jobs_are_read_and_count_until_released(
    budget, size, has_header, has_room, counted
) -> None:
    budget.count_unsent(before := 0 if has_room else budget.bytes_max)
    jobs = JobsReply(budget)
    assert await jobs.read(reply_of(size, jobs_header(7, OFFSETS) if has_header else {})) == b"body"
    assert budget.taken == before + counted
    for _ in range(2):
        jobs.release()
        assert budget.taken == before


@pytest.mark.parametrize(("free_mib", "is_short"), [(3, False), (2, True)])
def test_follower_says_when_the_largest_jobs_would_not_fit(budget, free_mib, is_short) -> None:
    budget.count_unsent(budget.bytes_max - free_mib * MiB)
    assert (SHORT_OF_ROOM in JobsReply(budget).request_headers()) is is_short


@pytest.mark.parametrize(
    ("kind", "encode"), [(JSON, lambda body: json.dumps(body).encode()), (MSGPACK, msgpack.packb)]
)
def test_only_a_response_with_jobs_is_returned(kind, encode) -> None:
    jobs = [{"attempt": 1, "record": {"offset": offset, "value": "x"}} for offset in OFFSETS]
    with pytest.raises(UnwantedJobs) as unwanted:
        drop_jobs(web.Response(body=encode({"lease": 7, "jobs": jobs}), content_type=kind))
    check_return(unwanted.value)
    drop_jobs(web.Response(body=encode({"lease": None, "jobs": []}), content_type=kind))
    drop_jobs(web.Response(status=429, body=encode({"code": "throttled"}), content_type=kind))
    drop_jobs(web.Response())


async def test_return_is_repeated_until_it_connects_or_is_too_late(monkeypatch) -> None:
    monkeypatch.setattr(forwarded_jobs.asyncio, "sleep", sleep := AsyncMock())
    send = AsyncMock(side_effect=[NotConnected("busy"), NotConnected("busy"), web.Response()])
    await return_jobs(send, lambda: False)
    assert (send.call_count, sleep.call_count) == (3, 2)
    with pytest.raises(ResponseLost):
        await return_jobs(AsyncMock(side_effect=[NotConnected("gone")]), lambda: True)


async def test_return_that_the_leader_refuses_has_an_unknown_outcome() -> None:
    with pytest.raises(ResponseLost, match="neither delivered nor returned"):
        await return_jobs(AsyncMock(return_value=web.Response(status=503)), lambda: False)
