"""Workers and operators are told about jobs that are removed before they are done."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client, Gap, Record, RemovedJobs
from cute_logger.commands.health.diagnosis import diagnose
from cute_logger.commands.health.survey import Survey
from cute_logger.replication import replica
from cute_logger.replication.state.jobs.removed import RECENT_MAX, RECENT_S, RemovalReports

from ...conftest import leading, node_config

pytestmark = pytest.mark.slow

JOBS = "/v1/groups/g/streams/jobs/jobs"
LATER = {"cute-not-before": "2999-01-01T00:00:00Z"}
COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}


@pytest.fixture
async def node(start_node: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(replica, "CHECK_S", 0.02)
    return await start_node(retention_period=20, compaction_period=20)


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client, asyncio.timeout(60):
        yield client


async def ask(node: Any, **body: Any) -> dict[str, Any]:
    return dict(await node.call("POST", JOBS, status=200, json=body))


def removed_in(response: dict[str, Any]) -> list[tuple[str, int, int, int]]:
    rows = response.get("removed", [])
    return [(each["reason"], each["start"], each["end"], each["count"]) for each in rows]


async def counted(node: Any, reason: str) -> int:
    async with node.http.get(node.url("/metrics")) as response:
        text = await response.text()
    return int(float(text.split(f'cute_jobs_removed_total{{reason="{reason}"}} ')[1].split()[0]))


async def compact(log: AsyncClient, offsets_left: list[int]) -> None:
    await log.alter_stream("jobs", {"max.compaction.lag.ms": 1})
    while [each.offset for each in await log.read("jobs", offset=0)] != offsets_left:
        await asyncio.sleep(0.02)


async def test_waiting_worker_is_warned_when_retention_removes_a_delayed_job(
    log: AsyncClient, caplog: pytest.LogCaptureFixture, node: Any
) -> None:
    await log.create_stream("jobs")
    await log.produce("jobs", ["first", Record(b"reminder", headers=LATER)])
    text = (
        "1 unfinished job of group g removed by retention or a trim: offsets 1 to 1 of stream jobs"
    )
    async with log.work("jobs", group="g", on_gap="skip") as jobs:
        async with await anext(jobs):
            pass
        while (await log.group("g")).streams[0].offset != 1:
            await asyncio.sleep(0.01)
        waiting = asyncio.ensure_future(anext(jobs))
        await log.alter_stream("jobs", {"retention.ms": 1})
        await node.until(lambda: caplog.messages.count(text) == 2)
        await log.alter_stream("jobs", {"retention.ms": -1})
        await log.produce("jobs", "next")
        assert (await waiting).record.value == b"next"
    loggers = {each.name.split(".")[1] for each in caplog.records if each.getMessage() == text}
    assert loggers == {"client", "replication"}


@pytest.mark.parametrize("setting", ["retention.records", "retention.bytes"])
async def test_operator_learns_at_once_and_a_worker_after_a_restart(
    node: Any, log: AsyncClient, setting: str
) -> None:
    await log.create_stream("jobs", {"segment.bytes": 16 << 10})
    await ask(node, take=1)
    for _ in range(3):  # a segment each
        await log.produce("jobs", b"x" * (12 << 10))
    await log.alter_stream("jobs", {setting: 1})
    while not (info := await log.cluster()).removed_jobs:
        await asyncio.sleep(0.01)
    assert info.removed_jobs == [RemovedJobs("g", "jobs", "trimmed", 0, 2, 2)]
    assert "jobs_removed" in [each.code for each in diagnose(Survey({"n1": info}, {}))]
    assert await counted(node, "trimmed") == 2
    await node.restart()
    response = await ask(node, take=5)
    assert removed_in(response) == [("trimmed", 0, 2, 2)]
    assert [job["record"]["offset"] for job in response["jobs"]] == [2]
    assert removed_in(await ask(node, take=5)) == []


async def test_trims_count_each_unfinished_job_once(node: Any, log: AsyncClient) -> None:
    await log.create_stream("jobs")
    await log.produce("jobs", ["done", "taken", "done", Record(b"delayed", headers=LATER)])
    lease = (await ask(node, take=5))["lease"]
    await ask(node, done=[{"lease": lease, "offsets": [0, 2]}])
    await log.produce("jobs", ["not offered"] * 3)
    await log.trim("jobs", 1)
    assert await counted(node, "trimmed") == 0
    for before in (2, 5, 7):
        await log.trim("jobs", before)
    assert removed_in(await ask(node, take=1, wait_ms=60_000)) == [("trimmed", 1, 7, 5)]
    assert await counted(node, "trimmed") == 5


async def test_first_worker_learns_of_a_trim_after_the_committed_offset(
    node: Any, log: AsyncClient
) -> None:
    await log.create_stream("jobs")
    await log.produce("jobs", ["a"] * 5)
    await log.commit_offset("g", "jobs", 1)
    await log.trim("jobs", 4)
    assert removed_in(await ask(node, take=1)) == [("trimmed", 1, 4, 3)]
    assert await counted(node, "trimmed") == 3


async def test_new_group_is_warned_of_earlier_trims_without_a_gap(
    node: Any, log: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    await log.create_stream("jobs")
    await log.produce("jobs", ["a"] * 5)
    await log.trim("jobs", 4)
    async with log.work("jobs", group="g", on_gap="raise") as jobs:
        assert (await anext(jobs)).record.offset == 4
    assert "4 unfinished jobs of group g removed before the group's first worker" in caplog.text
    assert await counted(node, "trimmed") == 0


async def test_compaction_of_unread_jobs_only_warns(
    node: Any, log: AsyncClient, caplog: Any
) -> None:
    await log.create_stream("jobs", COMPACTED)
    await ask(node, take=1)
    await log.produce("jobs", [Record(b"v", key) for key in (b"a", b"b", b"c", b"b", b"c", b"b")])
    await compact(log, [0, 4, 5])
    async with log.work("jobs", group="g") as jobs:
        for offset in 0, 4, 5:
            async with await anext(jobs) as job:
                assert job.record.offset == offset
    (warning,) = (each for each in caplog.records if each.name.endswith("work.worker"))
    assert (warning.start, warning.end, warning.count, warning.reason) == (1, 4, 3, "compacted")
    assert await counted(node, "compacted") == 3


@pytest.mark.parametrize("attempts", [1, 2], ids=["dead letter", "retry"])
async def test_compaction_of_a_failed_job_is_reported(
    node: Any, log: AsyncClient, attempts: int
) -> None:
    await log.create_stream("jobs", COMPACTED)
    await log.create_stream("dead")
    await log.produce("jobs", [Record(b"old", b"k"), Record(b"new", b"k")])
    failed = [{"lease": (await ask(node, take=1))["lease"], "offsets": [0]}]
    await compact(log, [1])
    response = await ask(node, failed=failed, take=1, attempts=attempts, dead_letters="dead")
    assert removed_in(response) == [("compacted", 0, 1, 1)]
    assert await counted(node, "compacted") == 1


async def test_worker_continues_after_raising_a_gap(node: Any, log: AsyncClient) -> None:
    await log.create_stream("jobs")
    await ask(node, take=1)
    await log.produce("jobs", ["a", "b", "c"])
    await log.trim("jobs", 2)

    def work() -> None:
        with Client(node.config.http_url) as client:
            with pytest.raises(ValueError, match="on_gap"):
                client.work("jobs", group="g", on_gap="ignore")
            with client.work("jobs", group="g", on_gap="raise") as jobs:
                with pytest.raises(Gap, match="2 unfinished jobs"):
                    next(jobs)
                with next(jobs) as job:
                    assert (job.record.value, job.attempt) == (b"c", 1)

    await asyncio.to_thread(work)


async def test_abandoned_poll_does_not_swallow_the_report(node: Any, log: AsyncClient) -> None:
    await log.create_stream("jobs")
    await log.produce("jobs", Record(b"reminder", headers=LATER))
    await ask(node, take=1)
    poll = asyncio.ensure_future(ask(node, take=1, wait_ms=60_000))
    await node.until(lambda: node.replica.jobs.has_workers("g"))
    poll.cancel()
    await node.until(lambda: not node.replica.jobs.has_workers("g"))
    await log.trim("jobs", 1)
    assert removed_in(await ask(node, take=1)) == [("trimmed", 0, 1, 1)]


async def test_cluster_status_hides_removals_from_tokens_of_other_streams(tmp_path: Path) -> None:
    secret = tmp_path / "root-token"
    secret.write_text(root := "0123456789abcdef" * 4)
    secret.chmod(0o600)
    async with leading(node_config(tmp_path, root_token_file=str(secret))) as node:
        node.http.headers["Authorization"] = f"Bearer {root}"
        async with AsyncClient([node.config.http_url], token=root) as log:
            await log.produce("jobs", "a", create=True)
            await ask(node, take=1)
            await log.trim("jobs", 1)
            assert (await log.cluster()).removed_jobs
            token = await log.create_token("till", "read", streams=["orders"], groups=["*"])
        async with AsyncClient([node.config.http_url], token=token) as till:
            assert not (await till.cluster()).removed_jobs


def test_reports_are_bounded_and_expire() -> None:
    reports = RemovalReports()
    for number in range(RECENT_MAX + 5):
        reports.report_to_both(RemovedJobs(f"g{number}", "jobs", "trimmed", 0, 1, 1))
    reports.flush(0.0, is_leader=True)
    assert len(reports.recent) == RECENT_MAX
    assert reports.has_for_workers("g0", "jobs")
    reports.flush(RECENT_S, is_leader=False)
    assert not reports.recent
    assert not reports.has_for_workers("g0", "jobs")
