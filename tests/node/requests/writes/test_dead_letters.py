"""Listing, counting, resending and dismissing dead letters; a job's choice of its outcome."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    ClientUnusable,
    Forbidden,
    InvalidRequest,
    Job,
    Record,
    TxAppend,
    UnknownStream,
)
from cute_logger.client.api import dead_letters as client_calls
from cute_logger.client.work.backoff import PAUSE_S_MAX, checked_backoff
from cute_logger.replication import replica
from cute_logger.replication.api.reads import Reads
from cute_logger.replication.engine.engine import TICK_S
from cute_logger.replication.model.offset_set import OffsetSet
from support.command import cute_here
from support.dead_letters import fail_jobs, letter, states
from support.extent import extent
from support.waiting import DEADLINE_S, until

from ...conftest import leading, node_config

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(start_node: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(replica, "CHECK_S", 0.02)
    return await start_node(compaction_period=20)


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url], timeout=DEADLINE_S) as client:
        await client.create_stream("jobs", {"dedupe.window.ms": 1})
        await client.create_stream("dead")
        yield client


async def values(log: AsyncClient, stream: str = "jobs") -> str:
    return " ".join(each.value.decode() for each in await log.read(stream))


async def until_counted(log: AsyncClient, **counts: int) -> None:
    async def is_counted() -> bool:
        return (await log.cluster()).dead_letters == counts

    await until(is_counted, f"the counts {counts}")


async def test_resending_all_takes_only_open_letters_after_the_window(node, log) -> None:
    await fail_jobs(log, "a", "b", "c")
    assert await log.dismiss("dead", 1) == [1]
    await asyncio.gather(*(log.resend_all("dead") for _ in range(3)))
    await fail_jobs(log, "d")
    await asyncio.sleep(2 * TICK_S)
    assert [*await log.resend_all("dead")] == [3]
    for offset in (0, 1):
        body = {"offset": offset, "if_open": True}
        await node.refused("POST", "/v1/streams/dead/resend", "condition_failed", json=body)
    assert await values(log) == "a b c a c d d"
    assert await log.dismiss("dead", [0, 1]) == [1]
    assert await states(log) == {0: "resent", 1: "dismissed", 2: "resent", 3: "resent"}

    assert [(await log.resend("dead", offset)).duplicate for offset in (0, 1)] == [False, False]
    assert set((await states(log)).values()) == {"resent"}


async def test_resending_all_ends_although_the_jobs_fail_again(log, monkeypatch) -> None:
    monkeypatch.setattr(client_calls, "PAGE_LETTERS", 1)
    await fail_jobs(log, "a", "b")
    async for offset, _ in log._resend_each(client_calls.Selection("dead")):
        assert offset < 2
        await log.produce("dead", letter("again"))
    assert await states(log) == {0: "resent", 1: "resent", 2: "open", 3: "open"}


async def test_refused_letters_stay_open_and_do_not_block_the_others(log) -> None:
    await fail_jobs(log, "a", stream="gone")
    await fail_jobs(log, "x" * 200, "b")
    await log.delete_stream("gone")
    await log.alter_stream("jobs", {"max.message.bytes": 100})
    with pytest.raises(UnknownStream, match="offset 0 of dead was not resent"):
        await log.resend_all("dead")
    assert await states(log) == {0: "open", 1: "open", 2: "resent"}


async def test_notice_of_a_replaced_stream_does_not_block_later_letters(log) -> None:
    await log.alter_stream("dead", {"max.message.bytes": 1_000})
    await fail_jobs(log, "x" * 2_000, "b")
    await log.delete_stream("jobs")
    await log.create_stream("jobs")
    with pytest.raises(UnknownStream, match="offset 0 of dead was not resent"):
        await log.resend_all("dead")
    assert await states(log) == {0: "open", 1: "resent"}


async def test_count_follows_marks_trims_and_a_recreated_stream(node, log) -> None:
    await fail_jobs(log, "a", "b", "c", "d")
    await log.produce("dead", "not a letter")
    await until_counted(log, dead=4)
    for wrong in (4, 5):
        with pytest.raises(InvalidRequest, match=f"offset {wrong}"):
            await log.dismiss("dead", [0, wrong])
    await log.dismiss("dead", 2)
    await log.trim("dead", 1)
    assert await log.dismiss("dead", 0) == []
    status = await log.cluster()
    assert status.dead_letters == {"dead": 2}
    assert "dead_letters" in {each.code for each in status.notes} - {
        each.code for each in status.findings
    }

    stale = {"stream_id": (await log.stream("dead")).id}
    await log.delete_stream("dead")
    assert (await log.cluster()).dead_letters == {}
    await fail_jobs(log, "e", "f", "g")
    for action, body in ("resend", {"offset": 0}), ("dismiss", {"offsets": [0]}):
        await node.refused(
            "POST", f"/v1/streams/dead/{action}", "stream_replaced", json=body | stale
        )
    await until_counted(log, dead=3)


async def test_compacted_letters_leave_the_count(log) -> None:
    await fail_jobs(log, "a", "b", "c")
    await until_counted(log, dead=3)
    await log.alter_stream("dead", {"cleanup.policy": "compact", "max.compaction.lag.ms": 1000})
    await until_counted(log, dead=1)
    assert await states(log) == {2: "open"}


async def test_status_and_metrics_neither_read_nor_count_letters(node, log, monkeypatch) -> None:
    count = extent(10_000, 100_000)
    for _ in range(count // 1_000):
        await log.produce("dead", [letter("even"), letter("odd")] * 500)
    assert await log.dismiss_all("dead", error="odd") == [*range(1, count, 2)]
    await until_counted(log, dead=count // 2)
    with monkeypatch.context() as patch:
        patch.setattr(Reads, "batches", None)
        patch.setattr(OffsetSet, "count_without", None)
        assert (await log.cluster()).dead_letters == {"dead": count // 2}
        async with node.http.get(f"{node.config.http_url}/metrics") as response:
            assert f"cute_dead_letters_open {count / 2}" in await response.text()
    assert [each.offset for each in await log.dead_letters("dead", offset=5, limit=2)] == [6, 8]


async def test_each_action_needs_only_its_rights(tmp_path: Path) -> None:
    secret = tmp_path / "root-token"
    secret.write_text(root := "0123456789abcdef" * 4)
    secret.chmod(0o600)
    async with (
        leading(node_config(tmp_path, root_token_file=str(secret))) as node,
        AsyncClient(url := node.config.http_url, token=root) as log,
    ):

        async def client(role: str, *streams: str) -> AsyncClient:
            token = await log.create_token(
                "-".join([role, *streams]), role, streams=streams, groups=["*"]
            )
            node.http.headers["Authorization"] = f"Bearer {token}"
            return AsyncClient(url, token=token)

        await fail_jobs(log, "a", "b", "c")
        async with await client("write", "dead", "jobs") as both:
            assert [*await both.resend_all("dead", error="no a")] == [0]
        async with await client("write", "dead") as writer:
            assert await writer.dismiss("dead", 1) == [1]
            with pytest.raises(Forbidden):
                await writer.resend_all("dead")
        async with await client("read", "dead") as reader:
            (resent,) = await reader.dead_letters("dead", state="resent")
            assert (resent.error, resent.origin, resent.receipt) == ("no a", "jobs", None)
            await until_counted(reader, dead=1)
            with pytest.raises(Forbidden):
                await reader.dismiss("dead", 2)
        async with await client("write", "jobs") as other:
            assert (await other.cluster()).dead_letters == {}
            assert (await node.call("GET", "/v1/dead-letters", status=200))["streams"] == []
            with pytest.raises(Forbidden):
                await other.dead_letters("dead")


async def test_commands_select_by_error_and_have_a_dry_run(node, log) -> None:
    async def group(command: str, *words: str, code: int = 0) -> list[str]:
        done = await cute_here("group", command, "dead", *words, "--server", node.config.http_url)
        assert done.code == code, done.stderr
        return done.stdout.decode().splitlines()

    await fail_jobs(log, "server", "address\n\x1b[2J", "server", "luck")
    rows = await group("dead-letters")
    assert len(rows) == 4
    assert "\x1b" not in rows[1]
    assert rows[0].endswith("\topen\tg\tjobs\tno server")
    (line,) = await group("dead-letters", "--max=1", "--json")
    assert json.loads(line)["record"]["value"] == "server"
    assert await group("dead-letters", "--group=other") == []
    for command in ("resend", "dismiss"):
        assert await group(command, "--error=server", "--dry-run") == rows[::2]
        assert await group(command, "3", "--dry-run") == rows[3:]
        await group(command, "--error=", code=2)
        await group(command, "0", "--error=server", code=2)
    await group("dismiss", code=2)
    assert await group("dead-letters") == rows

    assert len(await group("resend", "--error=server")) == 2
    assert await group("dismiss", "--until=3") == ["1 dead letter dismissed"]
    await log.delete_stream("jobs")
    await group("resend", code=1)
    assert await states(log) == {0: "resent", 1: "dismissed", 2: "resent", 3: "open"}
    assert await group("dismiss", "--all", "--json") == ['{"dismissed": [3]}']


# ---- retry, reject and backoff


async def test_reject_skips_the_remaining_attempts_of_that_job_only(log) -> None:
    await log.produce("jobs", ["unentered", "second", "retried", "raises"])
    options = {"attempts": 3, "dead_letters": "dead", "until_empty": True, "backoff": 0}
    async with log.work("jobs", group="g", **options) as jobs:
        async for job in jobs:
            if job.record.value == b"unentered":
                job.reject("\ud83d")
                continue
            async with job:
                if job.record.value == b"retried":
                    job.retry(reason="busy")
                    continue
                if (job.record.value, job.attempt) == (b"second", 2):
                    job.reject(KeyError("k"))
                raise ValueError("no")
            with pytest.raises(ClientUnusable, match="already ended"):
                job.reject("late")
    letters = await log.dead_letters("dead")
    assert {each.error: each.record.headers["cute-attempts"] for each in letters} == {
        "\\ud83d": "1",
        "KeyError: 'k'": "2",
        "busy": "3",
        "ValueError: no": "3",
    }


async def test_transaction_cannot_finish_a_retried_or_rejected_job(log) -> None:
    await log.create_stream("results")
    await log.produce("jobs", "a")
    options = {"attempts": 3, "dead_letters": "dead", "until_empty": True}
    async with log.work("jobs", group="g", **options) as jobs:
        async for job in jobs:
            async with job:
                if job.attempt == 1:
                    job.retry(after=0)
                else:
                    job.reject("invalid")
                await jobs.transact(job, [TxAppend("results", "wrong")])
    assert [each.error for each in await log.dead_letters("dead")] == ["invalid"]
    assert await values(log, "results") == ""


async def test_pauses_reach_the_cluster_and_reject_never_drops_a_job(log, caplog) -> None:
    await log.produce("jobs", ["retried", "rejected"])
    async with log.work("jobs", group="g", backoff=[3600]) as jobs:
        async with await anext(jobs) as job:
            job.retry(after=timedelta(hours=5))
        async with await anext(jobs) as job:
            job.reject("nowhere to go")
    assert [round(each.free_in_ms / 3.6e6) for each in await log.jobs("jobs", "g")] == [5, 1]
    assert "requires work(attempts=…, dead_letters=…)" in caplog.text


@pytest.mark.parametrize(
    ("backoff", "pauses"),
    [
        (None, [1, 2, 300]),
        (0.5, [0.5] * 3),
        ([-1, timedelta(minutes=1)], [0, 60, 60]),
        (lambda attempt: 10**attempt, [10, 100, PAUSE_S_MAX]),
        (lambda attempt: {1: 7, 2: None}[attempt], [7, 2, 300]),
    ],
)
def test_backoff_gives_the_pause_after_each_attempt(backoff: Any, pauses: list[float]) -> None:
    record, reports = Record("job", offset=0), {}
    for attempt in (1, 2, 5_000):
        Job(
            record, attempt, 1, float("inf"), reports.__setitem__, backoff=checked_backoff(backoff)
        ).retry()
    assert [report.delay_ms / 1000 for report in reports.values()] == pauses


@pytest.mark.parametrize("backoff", [[], "5s", True, float("nan"), [1, None]])
def test_invalid_backoff_is_refused(backoff: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="backoff: expected"):
        checked_backoff(backoff)
