"""A snapshot's fetch finishes although the leader removes segments meanwhile."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from cute_logger.replication.raft.messages import SnapshotData
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime import clock
from cute_logger.replication.streams.disk import holds
from cute_logger.replication.streams.snapshots import catchup
from support.replicas import Cluster, MakeCluster, append_of
from support.waiting import until

from .test_catchup import SHORT_LOG, all_equal, fill, log_is_given_up, stop

pytestmark = pytest.mark.slow


@dataclass
class Fetch:
    """A fetch that has the leader's checkpoint, and requests no segment while `is_paused`."""

    cluster: Cluster
    leader: Replica
    caplog: pytest.LogCaptureFixture
    is_paused: bool = True

    @property
    def attempts(self) -> int:
        records = [*self.caplog.get_records("setup"), *self.caplog.records]
        return sum(each.getMessage() == "fetching a snapshot" for each in records)

    @property
    def chat_folder(self) -> Path:
        return self.cluster.folder_of(self.leader.id) / "streams" / f"{2:010d}"

    async def remove(self) -> None:
        """Delete one stream and trim the other, and wait until their files are removed."""
        await self.leader.writes.delete_stream("chat", timeout_s=60)
        await self.leader.writes.trim("s", 90, timeout_s=60)
        await self.checkpoint()

    async def checkpoint(self) -> None:
        ended = asyncio.Event()
        self.leader._engine.background.persistence.checkpoint(ended.set)
        await ended.wait()

    async def finish(self) -> None:
        self.is_paused = False
        await all_equal(self.cluster)
        await until(lambda: not self.chat_folder.exists(), "the kept segments to be removed")
        for node in self.cluster.running.values():
            assert "chat" not in node._engine.machine.streams
            assert node._engine.recovered.stream_files.detected_damage == []


@pytest.fixture
async def fetch(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> Fetch:
    caplog.set_level(logging.INFO, logger=catchup.logger.name)
    cluster = await make_cluster(limits=SHORT_LOG)
    leader = await cluster.leader()
    await leader.writes.alter_stream("s", {"segment.bytes": 16 << 10}, timeout_s=60)
    away = next(name for name in cluster.running if name != leader.id)
    known = await stop(cluster, away)
    await leader.writes.create_stream("chat", {}, timeout_s=60)
    await leader.writes.append(append_of(b"hello", stream="chat"), timeout_s=60)
    await fill(cluster, 0, 100)
    await log_is_given_up(cluster, known)
    fetch, waiting = Fetch(cluster, leader, caplog), list[catchup.ByteRange]()
    await fetch.checkpoint()
    source_of = catchup.Catchup._source_of

    def unless_paused(self: catchup.Catchup, ask: catchup.ByteRange) -> str | None:
        if ask.stream_id is not None and fetch.is_paused:
            return waiting.append(ask)
        return source_of(self, ask)

    monkeypatch.setattr(catchup.Catchup, "_source_of", unless_paused)
    await cluster.start(away)
    await until(lambda: waiting, "the checkpoint to be fetched")
    assert waiting[0].stream_id == 2, "the newest stream comes first"
    return fetch


async def test_first_attempt_finishes_despite_a_deletion_and_a_trim(fetch: Fetch) -> None:
    await fetch.remove()
    assert fetch.chat_folder.exists()
    await fetch.finish()
    assert fetch.attempts == 1


async def test_fetch_continues_with_a_newer_snapshot_when_the_hold_is_too_old(
    fetch: Fetch, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fetch.remove()
    fetch.leader._engine.background.holds._holds[holds.SNAPSHOT].began_at -= holds.AGE_S_MAX
    await until(lambda: not fetch.chat_folder.exists(), "the hold to end")
    await fetch.finish()
    assert fetch.attempts == 2


async def test_fetch_finishes_when_no_segment_can_be_kept(
    fetch: Fetch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch.leader._engine.background.capacity, "room_bytes", lambda: 1)
    core, snapshots = fetch.leader._engine.core, fetch.leader._engine.background.snapshots
    post = snapshots._post

    def post_with_heartbeat(peer: str, message: SnapshotData) -> None:
        post(peer, message)
        core._leadership.replicator._offer_snapshot(SimpleNamespace(id=peer), heartbeat=True)

    monkeypatch.setattr(snapshots, "_post", post_with_heartbeat)
    await fetch.remove()
    await until(lambda: not fetch.chat_folder.exists(), "the segment to be given up")
    await fetch.finish()
    assert fetch.attempts == 2


async def grow_retained_log(fetch: Fetch) -> Callable[[], bool]:
    """Write a log that only the fetch needs; return a function that says if it was dropped."""
    engine = fetch.leader._engine
    pinned = engine.background.snapshots.pinned_index
    for _ in range(10):
        await fetch.leader.writes.append(append_of(Random(0).randbytes(20_000)), timeout_s=60)
    await fetch.remove()
    assert engine.recovered.wal.first_index <= pinned + 1
    return lambda: engine.recovered.wal.first_index > pinned + 1


async def test_leader_low_on_space_gives_up_the_log_after_a_stuck_fetch(
    fetch: Fetch, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_dropped = await grow_retained_log(fetch)
    with monkeypatch.context() as patch:
        patch.setattr(fetch.leader._engine.background.capacity, "is_short", lambda: True)
        await until(is_dropped, "the log to be dropped")
    await fetch.finish()


async def test_log_is_dropped_although_no_checkpoint_can_be_saved(
    fetch: Fetch, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_dropped = await grow_retained_log(fetch)
    background = fetch.leader._engine.background
    with monkeypatch.context() as patch:
        patch.setattr(background.persistence, "checkpoint", lambda then: then())
        patch.setattr(background.capacity, "is_short", lambda: True)
        await until(is_dropped, "the log to be dropped")
    await fetch.finish()


async def test_log_is_dropped_if_its_checkpoint_ends_while_a_snapshot_is_being_pinned(
    fetch: Fetch, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_dropped = await grow_retained_log(fetch)
    background = fetch.leader._engine.background
    with monkeypatch.context() as patch:
        patch.setattr(type(background.snapshots), "is_pinning", True)
        background.snapshots.release()
        background.poll(clock.now())
        await fetch.checkpoint()
        assert not is_dropped()
    await until(is_dropped, "the log to be dropped")
    await fetch.finish()
