"""Workers over HTTP: taking jobs, reporting them as done or failed, and dead letters."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import Any

import aiohttp
import pytest

from cute_logger.client.protocol.batches import RecordRow, pack_rows
from cute_logger.client.record import build_record
from cute_logger.replication.model.types import Append, LeasedJobs, WorkerRequest
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.filesystem import OS_FILES

pytestmark = pytest.mark.slow

JOBS = "/v1/groups/mailers/streams/jobs/jobs"


@pytest.fixture
async def jobs(node):
    """A node with five records in `jobs`, and a stream for dead letters."""
    await node.create("jobs")
    await node.create("dead")
    await node.append("jobs", "a", "b", "c", "d", "e")
    return node


async def work(node, *, timeout_ms: int = 10_000, **body: Any) -> dict[str, Any]:
    path = f"{JOBS}?timeout_ms={timeout_ms}"
    return await node.call("POST", path, status=200, json=body)


def values(taken: dict[str, Any]) -> list[str]:
    return [job["record"]["value"] for job in taken["jobs"]]


def leased(taken: dict[str, Any], *offsets: int, **more: Any) -> list[dict[str, Any]]:
    return [{"lease": taken["lease"], "offsets": list(offsets)} | more]


async def test_workers_share_a_stream(jobs) -> None:
    first, second = await work(jobs, take=2, member="one"), await work(jobs, take=9)
    assert (values(first), values(second)) == (["a", "b"], ["c", "d", "e"])
    assert (first["offset"], first["expires_in_ms"], first["lost"]) == (0, 30_000, [])
    assert [job["attempt"] for job in first["jobs"]] == [1, 1]
    said = await work(jobs, done=leased(first, 0, 1), take=1)
    assert (said["offset"], said["jobs"], said["lease"]) == (2, [], None)
    assert (await work(jobs, done=leased(second, 2, 3, 4)))["offset"] == 5
    group = await jobs.call("GET", "/v1/groups/mailers", status=200)
    assert [(each["stream"], each["offset"], each["lag"]) for each in group["streams"]] == [
        ("jobs", 5, 0)
    ]


async def test_open_jobs_are_listed(jobs) -> None:
    await jobs.refused("GET", JOBS, "unknown_group")
    taken = await work(jobs, take=2, member="one")
    await work(jobs, failed=leased(taken, 1, delay_ms=60_000), done=leased(taken, 0))
    found = await jobs.call("GET", JOBS, status=200, params={"limit": 2})
    delayed, free = found["jobs"]
    assert found["next_offset"] == 3
    found = await jobs.call("GET", JOBS, status=200, params={"limit": 4})
    assert ([job["offset"] for job in found["jobs"]], found["next_offset"]) == ([1, 2, 3, 4], None)
    assert 50_000 < delayed.pop("free_in_ms") <= 60_000
    said = {"offset": 1, "state": "delayed", "attempts": 1, "member": "one", "taken_at": None}
    assert delayed == said
    said = {"offset": 2, "state": "free", "attempts": 0, "member": None, "taken_at": None}
    assert free == said | {"free_in_ms": 0}


async def test_job_reports_when_it_was_taken(jobs) -> None:
    before = time.time_ns() // 1_000_000
    taken = await work(jobs, take=1)
    since = [job["taken_at"] for job in (await jobs.call("GET", JOBS, status=200))["jobs"]]
    assert before <= since[0] <= time.time_ns() // 1_000_000
    await work(jobs, kept=leased(taken, 0))
    again = [job["taken_at"] for job in (await jobs.call("GET", JOBS, status=200))["jobs"]]
    assert again == since


async def test_jobs_resume_from_an_existing_group_state(jobs) -> None:
    """All jobs are done except the second and the sixth, which is not due yet."""
    later = {
        "value": "f",
        "headers": {"cute-not-before": str(time.time_ns() // 1_000_000 + 60_000)},
    }
    path = "/v1/streams/jobs/records"
    await jobs.call("POST", path, status=200, json={"records": [later, {"value": "g"}]})
    offset = JOBS.replace("/jobs/jobs", "/jobs/offset")
    lease = await jobs.call(
        "POST", offset.replace("offset", "lease"), status=200, json={"member": "r"}
    )
    body = {"offset": 6, "lease": lease["lease"], "open": [1, 5]}
    for wrong in ({"open": [5, 1]}, {"open": [1, 6]}, {"lease": None}):
        await jobs.refused("PUT", offset, "invalid_request", json=body | wrong)
    said = await jobs.call("PUT", offset, status=200, json=body)
    assert said["offset"] == 1
    assert values(await work(jobs, take=9)) == ["b", "g"]
    found = (await jobs.call("GET", JOBS, status=200))["jobs"]
    assert [(job["offset"], job["state"]) for job in found] == [
        (1, "taken"),
        (5, "delayed"),
        (6, "taken"),
    ]


async def test_waiting_worker_gets_a_record_immediately(jobs) -> None:
    taken = await work(jobs, take=9)
    for event in ("append", "return"):
        waiting = asyncio.create_task(work(jobs, take=9, wait_ms=60_000))
        await jobs.until(lambda: bool(jobs.replica.reads._change_waiters))
        if event == "append":
            await jobs.append("jobs", "f")
            assert values(await waiting) == ["f"]
        else:
            await work(jobs, returned=leased(taken, 3))
            found = await waiting
            assert (values(found), found["jobs"][0]["attempt"]) == (["d"], 1)


async def test_a_group_with_workers_that_wait_is_not_deleted(node) -> None:
    await node.create("jobs")
    waiting = asyncio.ensure_future(work(node, take=1, wait_ms=60_000, timeout_ms=60_000))
    await node.until(lambda: "mailers" in node.replica.groups._machine.groups)
    refused = await node.refused("DELETE", "/v1/groups/mailers", "lease_lost")
    assert "has consumers or workers" in refused["detail"]
    await node.append("jobs", "a")
    taken = await waiting
    await work(node, done=leased(taken, 0))
    await node.call("DELETE", "/v1/groups/mailers", status=204)


async def test_silent_worker_jobs_go_to_a_waiting_worker(jobs) -> None:
    await work(jobs, take=9, ttl_ms=100)
    found = await work(jobs, take=9, wait_ms=60_000)
    assert values(found) == ["a", "b", "c", "d", "e"]
    assert {job["attempt"] for job in found["jobs"]} == {2}


async def test_already_waiting_worker_gets_the_jobs_of_a_silent_worker(jobs) -> None:
    taken = await work(jobs, take=9)
    ask = {"take": 1, "ttl_ms": 100, "wait_ms": 60_000}
    waiting = [asyncio.create_task(work(jobs, timeout_ms=60_000, **ask)) for _ in range(2)]
    await jobs.until(lambda: len(jobs.replica.reads._change_waiters["jobs"]) == 2)
    await work(jobs, returned=leased(taken, 0))
    async with asyncio.timeout(60):
        found = [await each for each in asyncio.as_completed(waiting)]
    assert [(values(each), each["jobs"][0]["attempt"]) for each in found] == [
        (["a"], 1),
        (["a"], 2),
    ]


async def test_reassigned_job_is_reported_as_lost(jobs) -> None:
    slow = await work(jobs, take=1, ttl_ms=1)
    quick = await work(jobs, take=1, wait_ms=60_000)
    while values(quick) != ["a"]:
        quick = await work(jobs, take=1, wait_ms=60_000)
    assert (await work(jobs, done=leased(slow, 0)))["lost"] == [0]
    assert (await work(jobs, kept=leased(slow, 0)))["lost"] == [0]
    assert (await work(jobs, done=leased(quick, 0)))["lost"] == []


async def test_record_becomes_a_dead_letter_after_max_attempts(jobs) -> None:
    limits = {"attempts": 2, "dead_letters": "dead"}
    first = await work(jobs, take=2, **limits)
    await work(jobs, failed=leased(first, 0, 1, error="no"), **limits)
    again = await work(jobs, take=2, **limits)
    assert [job["attempt"] for job in again["jobs"]] == [2, 2]
    said = await work(jobs, failed=leased(again, 0, error="never"), done=leased(again, 1), **limits)
    assert said["offset"] == 2
    (letter,) = (await jobs.read("dead"))["records"]
    assert letter["value"] == "a"
    assert letter["headers"] == {
        "cute-stream": "jobs",
        "cute-offset": "0",
        "cute-group": "mailers",
        "cute-attempts": "2",
        "cute-error": "never",
    }


async def test_dead_letter_is_resent_unchanged(jobs) -> None:
    record = {"key": "k", "value_b64": "/wA=", "headers": {"to": "ann"}}
    body = {"records": [record]}
    await jobs.call("POST", "/v1/streams/jobs/records", status=200, json=body)
    limits = {"attempts": 1, "dead_letters": "dead"}
    taken = await work(jobs, take=9, **limits)
    await work(jobs, failed=leased(taken, 5, error="no"), **limits)

    resend = ("POST", "/v1/streams/dead/resend")
    for is_repeat in (False, True):
        receipt = await jobs.call(*resend, status=200, json={"offset": 0})
        told = receipt["stream"], receipt["first_offset"], receipt["duplicate"]
        assert told == ("jobs", 6, is_repeat)
    (again,) = (await jobs.read("jobs", offset=6))["records"]
    assert {name: again[name] for name in record} == record
    assert len((await jobs.read("dead"))["records"]) == 1

    for offset, stream, code in ((1, "_audit", "forbidden"), (2, "a b", "invalid_request")):
        forged = {"records": [{"value": "x", "headers": {"cute-stream": stream}}]}
        await jobs.call("POST", "/v1/streams/dead/records", status=200, json=forged)
        await jobs.refused(*resend, code, json={"offset": offset})
    await jobs.append("dead", "no letter")
    await jobs.refused(*resend, "invalid_request", json={"offset": 3})
    await jobs.refused(*resend, "not_found", json={"offset": 4})
    await jobs.refused(*resend, "beyond_high_watermark", json={"offset": 5})
    await jobs.call("POST", "/v1/streams/dead/trim", status=200, json={"before": 1})
    await jobs.refused(*resend, "offset_trimmed", json={"offset": 0})


async def test_record_that_makes_workers_time_out_becomes_a_dead_letter(jobs) -> None:
    limits = {"attempts": 1, "dead_letters": "dead"}
    await work(jobs, take=1, ttl_ms=1, **limits)
    found = []
    while len(found) < 4:
        found += values(await work(jobs, take=1, wait_ms=60_000, **limits))
    assert found == ["b", "c", "d", "e"]
    while not (letters := (await jobs.read("dead"))["records"]):
        await work(jobs, take=1, **limits)
    assert (letters[0]["value"], letters[0]["headers"]["cute-error"]) == (
        "a",
        "its worker fell silent",
    )


async def test_job_state_survives_a_leader_change(jobs) -> None:
    limits = {"attempts": 1, "dead_letters": "dead"}
    taken = await work(jobs, take=1, **limits)
    await jobs.replica.stop()
    await jobs.recover()
    await jobs.until(lambda: jobs.replica.status.is_leader)
    await work(jobs, failed=leased(taken, 0, error="no"), **limits)
    (letter,) = (await jobs.read("dead"))["records"]
    assert letter["headers"]["cute-error"] == "no"


async def test_a_dead_letter_that_is_refused_stays_a_job(jobs) -> None:
    await jobs.create("small", **{"max.message.bytes": 100})
    await jobs.append("jobs", "x" * 200)
    limits = {"attempts": 1, "dead_letters": "small"}
    taken = await work(jobs, take=9, **limits)
    await work(jobs, failed=leased(taken, 4, 5), done=leased(taken, 0, 1, 2, 3), **limits)
    found = (await jobs.call("GET", JOBS, status=200))["jobs"]
    assert [(job["offset"], job["state"]) for job in found] == [(5, "delayed")]
    assert [record["value"] for record in (await jobs.read("small"))["records"]] == ["e"]


@pytest.mark.parametrize(
    ("config", "reason"),
    [({"max.message.bytes": 300}, "max.message.bytes"), ({"cleanup.policy": "compact"}, "no key")],
)
async def test_record_refused_as_a_dead_letter_is_reported(jobs, config, reason) -> None:
    await jobs.create("strict", **config)
    large = {"value": "x" * 400, "headers": {"to": "ann"}}
    await jobs.call("POST", "/v1/streams/jobs/records", status=200, json={"records": [large]})
    limits = {"attempts": 1, "dead_letters": "strict"}
    taken = await work(jobs, take=9, **limits)
    await work(jobs, failed=leased(taken, 5, error="no"), done=leased(taken, *range(5)), **limits)
    assert (await jobs.call("GET", JOBS, status=200))["jobs"] == []
    (letter,) = (await jobs.read("strict"))["records"]
    assert (letter["key"], letter["value"]) == ("jobs/5", "")
    assert letter["headers"]["cute-offset"] == "5"
    assert letter["headers"]["cute-error"].startswith("no (the record is not in here: ")
    assert reason in letter["headers"]["cute-error"]

    resend = ("POST", "/v1/streams/strict/resend")
    receipt = await jobs.call(*resend, status=200, json={"offset": 0})
    assert (receipt["stream"], receipt["first_offset"]) == ("jobs", 6)
    (again,) = (await jobs.read("jobs", offset=6))["records"]
    assert {name: again[name] for name in large} == large
    await jobs.call("DELETE", "/v1/streams/jobs", status=204)
    await jobs.create("jobs")
    await jobs.refused(*resend, "stream_replaced", json={"offset": 0})


async def test_refused_dead_letter_after_an_empty_record_is_reported(jobs) -> None:
    await jobs.create("strict", **{"max.message.bytes": 300})
    await jobs.append("jobs", "", "x" * 400)
    limits = {"attempts": 1, "dead_letters": "strict"}
    taken = await work(jobs, take=9, **limits)
    async with asyncio.timeout(30):
        await work(jobs, failed=leased(taken, 5, 6), done=leased(taken, *range(5)), **limits)
    letters = (await jobs.read("strict"))["records"]
    assert [letter["headers"]["cute-offset"] for letter in letters] == ["5", "6"]


async def test_workers_continue_while_disk_space_is_low(
    jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = jobs
    left_bytes = node.config.disk_reserve // 2
    monkeypatch.setattr(type(OS_FILES), "free_bytes", lambda _, path: left_bytes)
    await node.until(lambda: node.replica._engine.background.room_bytes < 0)
    sent = {"records": [{"value": "f"}]}
    await node.refused("POST", "/v1/streams/jobs/records", "disk_full", json=sent)
    limits = {"attempts": 1, "dead_letters": "dead"}
    taken = await work(node, take=2, **limits)
    assert values(taken) == ["a", "b"]
    more = await work(
        node, failed=leased(taken, 0), done=leased(taken, 1), take=9, wait_ms=5_000, **limits
    )
    assert values(more) == ["c", "d", "e"]  # its dead letter waits for room
    (first, *_) = (await node.call("GET", JOBS, status=200))["jobs"]
    assert (first["offset"], first["state"]) == (0, "delayed")


async def test_records_of_a_key_and_delayed_ones_wait(node) -> None:
    await node.create("jobs")
    soon = int(time.time() * 1000) + 300
    records = [
        {"key": "k", "value": "1"},
        {"key": "k", "value": "2"},
        {"value": "later", "headers": {"cute-not-before": str(soon)}},
        {"value": "now", "headers": {"cute-not-before": "2026-01-31T12:00:00Z"}},
    ]
    path = "/v1/streams/jobs/records"
    await node.call("POST", path, status=200, json={"records": records})
    taken = await work(node, take=9)
    assert values(taken) == ["1", "now"]
    assert values(await work(node, take=9, wait_ms=60_000)) == ["later"]
    assert int(time.time() * 1000) >= soon
    assert values(await work(node, take=9, done=leased(taken, 0))) == ["2"]


async def test_the_time_of_a_job_may_be_spelled_like_other_headers(node) -> None:
    """The alternative spellings also work in a batch, which is stored unchanged."""
    await node.create("jobs")
    names = ("Cute-Not-Before", "cute_not_before")
    later = "2099-01-31T12:00:00Z"
    rows = [RecordRow(None, b"x", {name: later}) for name in names]
    types = {"Content-Type": "application/vnd.cute.batch"}
    batch = pack_rows([*rows, b"now"]).with_stamp()
    await node.call("POST", "/v1/streams/jobs/records", status=200, data=batch, headers=types)
    assert values(await work(node, take=9)) == ["now"]
    for name in names:
        assert build_record(b"x", headers={name: later}).headers == {name: "4073544000000"}
        body = {"records": [{"value": "x", "headers": {name: "09:00"}}]}
        path = "/v1/streams/jobs/records"
        problem = await node.refused("POST", path, "invalid_request", json=body)
        assert problem["field"] == f"records[0].headers.{name}"
        assert "yesterday" not in problem["detail"]


NO_TIMES = ("whenever", "1,5", "1769860800", "1769860800000000", "2026-01-31T12:00:00", "-10m")


async def test_job_with_an_invalid_time_is_refused(node) -> None:
    await node.create("jobs")
    for wrong in NO_TIMES:
        body = {"records": [{"value": "x", "headers": {"cute-not-before": wrong}}]}
        path = "/v1/streams/jobs/records"
        problem = await node.refused("POST", path, "invalid_request", json=body)
        assert problem["field"] == "records[0].headers.cute-not-before"
        with pytest.raises(ValueError, match="cute-not-before"):
            build_record(b"x", headers={"cute-not-before": wrong})


async def test_batched_job_with_an_invalid_time_is_never_delivered(node) -> None:
    """Batches are stored unchanged, so the invalid time is found only when jobs are dispatched."""
    await node.create("jobs")
    await node.create("dead")
    rows = [RecordRow(None, b"x", {"cute-not-before": wrong}) for wrong in NO_TIMES]
    batch = pack_rows([*rows, b"now"]).with_stamp()
    types = {"Content-Type": "application/vnd.cute.batch"}
    await node.call("POST", "/v1/streams/jobs/records", status=200, data=batch, headers=types)
    assert values(await work(node, take=9)) == ["now"]
    found = (await node.call("GET", JOBS, status=200))["jobs"]
    assert [job["state"] for job in found] == ["delayed"] * len(NO_TIMES) + ["taken"]

    others = "/v1/groups/others/streams/jobs/jobs"
    limits = {"attempts": 5, "dead_letters": "dead"}
    taken = await node.call("POST", others, status=200, json={"take": 9, **limits})
    assert values(taken) == ["now"]
    (letter, *_) = letters = (await node.read("dead"))["records"]
    assert len(letters) == len(NO_TIMES)
    assert "cute-not-before is no time" in letter["headers"]["cute-error"]


async def test_jobs_taken_are_limited_by_the_response_size(node) -> None:
    await node.create("jobs")
    for _ in range(4):
        await node.append("jobs", "x" * 600_000)
    first, second = await work(node, take=9), await work(node, take=9)
    assert [job["record"]["offset"] for job in first["jobs"] + second["jobs"]] == [0, 1, 2, 3]
    assert {job["attempt"] for job in second["jobs"]} == {1}
    assert node.context.responses.taken == 0


async def test_compacted_job_counts_as_done(jobs) -> None:
    taken = await work(jobs, take=2, ttl_ms=1)
    await jobs.call("POST", "/v1/streams/jobs/trim", status=200, json={"before": 3})
    assert values(await work(jobs, take=9)) == ["d", "e"]
    assert (await work(jobs, done=leased(taken, 0)))["offset"] == 3


async def test_job_output_is_written_atomically_with_its_completion(jobs) -> None:
    taken = await work(jobs, take=2)
    part = {"group": "mailers", "stream": "jobs", "lease": taken["lease"], "offsets": [0]}
    body = {"appends": [{"stream": "dead", "records": [{"value": "x"}]}], "jobs": [part]}
    await jobs.call("POST", "/v1/tx", status=200, json=body)
    problem = await jobs.refused("POST", "/v1/tx", "lease_lost", json=body)
    assert (problem["part"], problem["part_index"], problem["offset"]) == ("jobs", 0, 0)
    assert len((await jobs.read("dead"))["records"]) == 1


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"take": 1001}, "take"),
        ({"attempts": 3}, "dead_letters"),
        ({"dead_letters": "dead"}, "attempts"),
        ({"attempts": 3, "dead_letters": "jobs"}, "dead_letters"),
        ({"done": [{"lease": 1, "offset": [1]}]}, "done[0].offset"),
    ],
)
async def test_invalid_job_request_error_names_the_problem(
    jobs, body: dict[str, Any], field: str
) -> None:
    assert (await jobs.refused("POST", JOBS, "invalid_request", json=body))["field"] == field


async def test_unknown_streams_are_refused_before_anything_is_taken(jobs) -> None:
    nowhere = "/v1/groups/mailers/streams/nowhere/jobs"
    await jobs.refused("POST", nowhere, "unknown_stream", json={"take": 1})
    limits = {"attempts": 3, "dead_letters": "nowhere"}
    await jobs.refused("POST", JOBS, "unknown_stream", json={"take": 1} | limits)
    assert len((await work(jobs, take=9))["jobs"]) == 5


async def test_follower_forwards_worker_requests(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("jobs")
    await leader.append("jobs", "a")
    assert values(await work(follower, take=9, wait_ms=60_000)) == ["a"]
    waiting = asyncio.create_task(work(follower, take=9, wait_ms=60_000))
    await leader.until(lambda: bool(leader.replica.reads._change_waiters))
    await leader.append("jobs", "b")
    assert values(await waiting) == ["b"]


@pytest.mark.parametrize("through", [0, 1], ids=["at the leader", "through a follower"])
async def test_disconnected_worker_gets_no_more_jobs(cluster, through: int) -> None:
    leader, asked = cluster[0], cluster[through]
    await leader.create("jobs")
    async with aiohttp.ClientSession() as http:
        body = {"take": 1, "wait_ms": 60_000}
        call = http.post(asked.url(f"{JOBS}?timeout_ms=60000"), json=body)
        waiting = asyncio.create_task(call)
        await leader.until(lambda: bool(leader.replica.reads._change_waiters))
        waiting.cancel()
        await asyncio.wait([waiting])
    async with asyncio.timeout(60):
        await leader.until(lambda: not leader.replica.reads._change_waiters)


async def test_continuously_waiting_workers_follow_a_group_rewind(jobs) -> None:
    taken = await work(jobs, take=9)
    await work(jobs, done=leased(taken, 0, 1, 2, 3, 4))
    waiting = {asyncio.create_task(work(jobs, take=1, wait_ms=2000)) for _ in range(2)}
    await jobs.until(lambda: any(map(len, jobs.replica.reads._change_waiters.values())))
    await jobs.append("jobs", "f")
    (first,), (second,) = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    await work(jobs, done=leased(await first, 5))
    path = "/v1/groups/mailers/streams/jobs/offset"
    await jobs.call("PUT", path, status=200, json={"offset": 4})
    assert values(await second) == ["e"]


async def test_a_record_that_comes_while_a_worker_asks_is_not_missed(node) -> None:
    await node.create("jobs")
    calls, body = node.replica, encode_records([Record(b"x")])
    nothing = WorkerRequest("mailers", "jobs", "m", 1, 1000, [], [], [])
    for offset in range(3):  # both are in one entry, the worker's question first
        async with asyncio.timeout(60):
            taken, _ = await asyncio.gather(
                calls.jobs.report_and_take(nothing, wait_s=60.0, timeout_s=30.0),
                calls.writes.append(Append("jobs", body, 1, len(body)), timeout_s=30.0),
            )
        assert taken.jobs == [(offset, 1)]
        done = [LeasedJobs(taken.lease, [offset])]
        nothing = replace(nothing, done=done)
