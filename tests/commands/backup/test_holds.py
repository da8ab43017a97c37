"""A node keeps a checkpoint's segments while a backup copies them, within its limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Refused
from cute_logger.client.api import backups as client_backups
from cute_logger.client.api.backups import BackupCalls
from cute_logger.replication.api import backups
from cute_logger.replication.streams.disk import holds
from cute_logger.replication.streams.disk.checkpoints import Persistence
from cute_logger.storage.folder import checkpoint
from support.checkpoints import log_states
from support.data_folders import flip
from support.waiting import until

from ...node.conftest import Node

pytestmark = pytest.mark.slow

VALUE = Random(0).randbytes(9000).hex()
COMPACT = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}


async def fill(node: Node, stream: str, count: int = 6) -> None:
    """Create a stream with a segment for each record."""
    await node.create(stream, **{"segment.bytes": "16KiB"})
    for _ in range(count):
        record = {"records": [{"key": "k", "value": VALUE}]}
        await node.call("POST", f"/v1/streams/{stream}/records", status=200, json=record)


@pytest.fixture
async def node(start_node: Any) -> Node:
    node = await start_node(compaction_period=20)
    await fill(node, "orders")
    return node


@pytest.fixture
async def calls(node: Node) -> AsyncIterator[BackupCalls]:
    async with AsyncClient([node.config.http_url]) as client:
        yield BackupCalls(client)


async def copy(calls: BackupCalls, state: bytes) -> list[bytes | None]:
    """Return the segments of a checkpoint, all fetched at once; None for each that is gone."""

    async def fetch(stream: int, name: tuple[int, int], size: int) -> bytes | None:
        try:
            return await calls.segment(stream, *name, 0, size)
        except Refused as refusal:
            if refusal.code != "not_found":
                raise
            return None

    return await asyncio.gather(
        *(
            fetch(stream, name, size)
            for stream, log in log_states(checkpoint.parse(state, "")).items()
            for name, (_, size) in zip(log.names(), log.segments, strict=True)
            if size
        )
    )


async def checkpointed(node: Node) -> None:
    """Take a checkpoint, which removes the obsolete files that are not held."""
    ended = asyncio.Event()
    node.replica._engine.background.persistence.checkpoint(ended.set)
    await ended.wait()


async def remove(node: Node, how: str = "delete", stream: str = "orders") -> None:
    path = f"/v1/streams/{stream}"
    if how == "delete":
        await node.call("DELETE", path, status=204)
    elif how == "trim":
        await node.call("POST", f"{path}/trim", status=200, json={"before": 6})
    else:
        await node.call("PATCH", path, status=200, json={"config": COMPACT})
        machine = node.replica._engine.machine
        await until(lambda: machine.streams[stream].cleaned_until > 4)
        await until(lambda: not machine.backlog.compactions)
    await checkpointed(node)


def first_segment(node: Node, stream: int = 1) -> Path:
    return Path(node.config.data, "streams", f"{stream:010d}", f"{0:020d}.log")


@pytest.mark.parametrize("how", ["delete", "trim", "compact"])
async def test_removed_segments_stay_until_the_block_ends(
    node: Node, calls: BackupCalls, how: str
) -> None:
    async with calls.held_checkpoint() as state:
        before = await copy(calls, state)
        assert len(before) == 6
        assert all(before)
        await remove(node, how)
        await checkpointed(node)
        assert await copy(calls, state) == before
    await until(lambda: not node.replica._engine.background.holds.kept_bytes)
    assert not first_segment(node).exists()
    if how == "delete":
        await until(lambda: not first_segment(node).parent.exists())
        return
    if how == "trim":
        await node.append("orders", "more")
    await node.restart()
    assert node.replica._engine.recovered.stream_files.detected_damage == []
    assert (await node.read("orders", offset=-1))["records"]


async def test_checkpoint_without_a_hold_keeps_nothing(node: Node, calls: BackupCalls) -> None:
    state = await calls.checkpoint()
    await remove(node)
    assert not any(await copy(calls, state))


async def test_segments_begun_after_the_checkpoint_are_not_kept(
    node: Node, calls: BackupCalls
) -> None:
    async with calls.held_checkpoint():
        await fill(node, "later", 2)
        for _ in range(3):
            await node.append("orders", VALUE)
        await remove(node, stream="later")
        await remove(node)
        assert not first_segment(node, 2).parent.exists()
        assert len([*first_segment(node).parent.glob("*.log")]) == 6


async def test_segments_stay_for_the_last_of_two_copies(node: Node, calls: BackupCalls) -> None:
    async with calls.held_checkpoint() as state:
        async with BackupCalls(calls).held_checkpoint():
            await remove(node)
        await until(lambda: not node.replica._engine.background.holds._has_ended)
        assert all(await copy(calls, state))


@pytest.mark.parametrize("bound", ["IDLE_S", "AGE_S_MAX"])
async def test_hold_of_a_dead_or_stuck_copier_ends(
    node: Node, calls: BackupCalls, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(client_backups, "RENEW_S", 600 if bound == "IDLE_S" else 0.01)
    async with calls.held_checkpoint() as state:
        await remove(node)
        assert first_segment(node).exists()
        monkeypatch.setattr(holds, bound, 0.1)
        await until(lambda: not first_segment(node).parent.exists())
        assert not any(await copy(calls, state))


async def test_hold_is_renewed_while_the_block_runs(
    node: Node, calls: BackupCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_backups, "RENEW_S", 0.01)
    async with calls.held_checkpoint():
        (hold,) = node.replica._engine.background.holds._holds.values()
        await until(lambda: hold.renewed_at > hold.began_at + 0.2)


async def test_number_of_holds_is_bounded(node: Node, calls: BackupCalls) -> None:
    async with AsyncExitStack() as stack:
        for _ in range(holds.BACKUPS_MAX + 2):
            await stack.enter_async_context(BackupCalls(calls).held_checkpoint())
        assert len(node.replica._engine.background.holds._holds) == holds.BACKUPS_MAX


async def test_node_low_on_space_gives_segments_up_without_a_checkpoint(
    node: Node, calls: BackupCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full disk may have no room for a checkpoint."""
    async with calls.held_checkpoint():
        await remove(node)
        monkeypatch.setattr(Persistence, "_maybe_checkpoint", lambda self: None)
        node.replica._engine.background.capacity.reserve_bytes = 1 << 60
        await until(lambda: not first_segment(node).parent.exists())


async def test_oldest_large_segments_are_given_up_first(
    node: Node, calls: BackupCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holds, "SMALL_BYTES", 8000)
    await node.create("chat")
    await node.append("chat", "hello")
    background = node.replica._engine.background
    async with calls.held_checkpoint() as state:
        await remove(node, stream="chat")
        await remove(node)
        monkeypatch.setattr(background.capacity, "room_bytes", lambda: 50_000)
        await until(lambda: background.holds.kept_bytes <= 50_000)
        assert [*map(bool, await copy(calls, state))] == [False] * 4 + [True] * 3


@pytest.mark.parametrize("how", ["delete", "trim", "compact"])
async def test_restart_leaves_no_kept_segment(node: Node, calls: BackupCalls, how: str) -> None:
    async with calls.held_checkpoint() as state:
        await remove(node, how)
        await node.restart()
        assert not first_segment(node).exists()
        assert (await copy(calls, state))[0] is None


async def test_daily_removal_of_leftovers_spares_kept_segments(
    node: Node, calls: BackupCalls
) -> None:
    async with calls.held_checkpoint() as state:
        await remove(node)
        leftovers = node.replica._engine.background.leftovers
        await node.replica.backups.run(lambda: list(leftovers._remove(set())))
        assert all(await copy(calls, state))


@pytest.mark.parametrize("position", [0, 100])
async def test_damaged_kept_segment_is_not_served(
    node: Node, calls: BackupCalls, position: int
) -> None:
    async with calls.held_checkpoint():
        await remove(node)
        flip(first_segment(node), 200)
        with pytest.raises(Refused, match="no such segment"):
            await calls.segment(1, 0, 0, position, 1000)


@pytest.mark.parametrize("is_balanced", [False, True], ids=["direct", "given URL moves"])
async def test_segments_come_from_the_node_that_holds_them(
    cluster: list[Node], is_balanced: bool
) -> None:
    await fill(cluster[0], "orders")
    async with AsyncClient([node.config.http_url for node in cluster]) as client:
        calls, endpoints = BackupCalls(client), client._caller._endpoints
        await client.cluster()
        async with calls.held_checkpoint() as state:
            holder = calls._holder
            await cluster[0].call("DELETE", "/v1/streams/orders", status=204)
            for node in cluster:
                await until(lambda node=node: "orders" not in node.replica._engine.machine.streams)
                await checkpointed(node)
            others = [node for node in cluster if not first_segment(node).exists()]
            assert len(others) == 2
            endpoints.preferred = others[0].config.http_url
            if is_balanced:
                holder.url = others[0].config.http_url
            assert all(await copy(calls, state))


async def test_verifications_are_reported_and_bounded(
    node: Node, calls: BackupCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = await calls.cluster()
    assert (info.verified_at, info.verify_failed_at) == (None, None)
    await calls.note_verification(url="/b", name="first", index=3, is_sound=False)
    info = await calls.cluster()
    assert (info.verified_at, bool(info.verify_failed_at)) == (None, True)

    monkeypatch.setitem(backups._VERIFICATIONS, "retention.records", 2)
    node.replica._engine.background._limits.retention_period_s = 0.01
    node.replica._engine.background.expiry._scan_at = 0
    for index in range(40):
        await calls.note_verification(url=VALUE[:2000], name="second", index=index, is_sound=True)
    await until(lambda: node.replica._engine.machine.streams[backups.VERIFIED].log_start_offset)
    later = await calls.cluster()
    assert later.verified_at >= later.verify_failed_at == info.verify_failed_at
