"""The start of a consumer of all partitions: its leases, and a new group's first offsets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, NoLeader, Unauthenticated
from cute_logger.client.api import partial_results
from cute_logger.client.api.topic import Topic
from cute_logger.client.consumer.held_lease import Standby
from cute_logger.history import AsyncHistoryClient
from support.command import cute_here
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

NAMES = ["orders@0", "orders@1", "orders@2"]


@pytest.fixture
async def log(node, monkeypatch) -> AsyncIterator[AsyncClient]:
    """A client of a topic whose partitions are empty, trimmed in part, and trimmed to the end."""
    monkeypatch.setattr(partial_results, "_CHECK_S", DEADLINE_S)
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await log.create_stream("orders", partitions=3)
        for name, start in ("orders@1", 2), ("orders@2", 3):
            await log.produce(name, [b"x"] * 3)
            await log.trim(name, start)
        yield log


async def drain(log: AsyncClient, **options: Any) -> list[tuple[str, int]]:
    consumer = log.consume("orders", group="g", until_empty=True, **options)
    async with consumer as records:
        return [(record.stream, record.offset) async for record in records]


async def offsets(log: AsyncClient) -> list[int | None]:
    return [await log.committed_offset("g", name) for name in NAMES]


@pytest.mark.parametrize("name", NAMES)
async def test_starts_precede_the_first_record_so_that_a_later_trim_is_a_gap(log, name) -> None:
    async with log.consume("orders", group="g") as records:
        await anext(records)
        assert await offsets(log) == [0, 2, 3]
    await log.trim(name, (await log.produce(name, b"x")).last_offset + 1)
    with pytest.raises(Gap, match=name):
        await drain(log)


async def test_strict_client_commits_no_start_above_zero_and_fails_again(node, log) -> None:
    await log.commit_offset("g", "orders@1", 2)
    for _ in range(2):
        async with AsyncClient(node.config.http_url, strict=True) as strict:
            with pytest.raises(Gap) as raised:
                await drain(strict)
        assert (raised.value.facts["stream"], raised.value.end) == ("orders@2", 3)
        assert await offsets(log) == [None, 2, None]


async def test_latest_reports_nothing(node, log) -> None:
    async with AsyncClient(node.config.http_url, strict=True) as strict:
        assert await drain(strict, start="latest") == []
    assert await offsets(log) == [0, 3, 3]


async def test_added_partition_that_was_trimmed_to_its_end_is_reported(node, log) -> None:
    await drain(log)
    await node.replica.writes.add_partitions("orders", 4, timeout_s=DEADLINE_S)
    await log.produce("orders@3", b"x")
    await log.trim("orders@3", 1)
    async with AsyncClient(node.config.http_url, strict=True) as strict:
        with pytest.raises(Gap, match="orders@3"):
            await drain(strict)


async def test_hole_in_history_is_a_gap_or_is_skipped_once(node, log, tmp_path, caplog) -> None:
    (tmp_path / "history").mkdir()
    async with AsyncHistoryClient(tmp_path / "history", node.config.http_url) as replay:
        with pytest.raises(Gap, match=r"orders@[12]"):
            await drain(replay)
        assert await drain(replay, on_gap="skip") == [("orders@1", 2)]
    assert caplog.text.count("skipping removed records") == 2
    assert await offsets(log) == [0, 3, 3]


async def test_commit_of_all_to_the_earliest_warns_of_such_a_partition(node, log, caplog) -> None:
    await log.create_stream("paid", partitions=2)
    await log.produce("paid@1", b"x")
    await log.trim("paid@1", 1)
    words = "group", "commit", "g", "paid", "earliest", "--all", "--server", node.config.http_url
    done = await cute_here(*words)
    assert done.code == 0, done.stderr
    assert "the records of paid@1 before offset 1" in caplog.text + done.stderr


@pytest.mark.parametrize(
    ("has_seen_holder", "failure"),
    [(True, NoLeader), (False, NoLeader), (True, Unauthenticated)],
)
async def test_only_a_standby_retries_between_the_leases(
    log, monkeypatch, has_seen_holder, failure
) -> None:
    refresh, note_holder = Topic.refresh, Standby.note_holder

    async def fail_once(*_: object) -> None:
        monkeypatch.setattr(Topic, "refresh", refresh)
        raise failure("refused")

    def note_and_release(standby: Standby, *arguments: str) -> None:
        monkeypatch.setattr(Standby, "note_holder", note_holder)
        note_holder(standby, *arguments)
        releases.append(asyncio.create_task(log.release_lease(lease)))

    releases: list[asyncio.Task[None]] = []
    if has_seen_holder:
        lease = await log.lease("g", "orders@0", ttl_ms=3_600_000)
    monkeypatch.setattr(Standby, "note_holder", note_and_release)
    monkeypatch.setattr(Topic, "refresh", fail_once)
    if has_seen_holder and failure is NoLeader:
        assert await drain(log) == [("orders@1", 2)]
    else:
        with pytest.raises(failure):
            await drain(log)
    await asyncio.gather(*releases)
