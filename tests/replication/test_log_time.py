"""Windows and ages are measured in monotonic log time, regardless of wall clocks."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.replication.engine import engine as engine_module
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.levels import FIRST_LEVEL
from cute_logger.replication.state.batch_writer import STEP_BACK_MS_MAX
from cute_logger.replication.state.commands import (
    CreateStream,
    DeleteStream,
    RaiseLevel,
    RegisterProducer,
    Tick,
    Transact,
)
from support.applied import Applied
from support.replicas import Cluster, MakeCluster, append_of

pytestmark = pytest.mark.slow

DAY_MS = 24 * 3600 * 1000


@pytest.fixture
def applied() -> Applied:
    applied = Applied()
    applied(CreateStream("s", {}, applied.now))
    return applied


def test_far_future_timestamp_expires_nothing(applied: Applied) -> None:
    appended = applied.append(b"a", key="k")
    producer, epoch = applied(RegisterProducer(None, applied.now))
    applied.append(b"b", producer=(producer, epoch, 0))
    whole = Transact([applied.batch(b"c")], [], "whole", bytes(16), applied.now)
    applied(whole)
    applied.append(b"from a clock that is ahead", timestamp=applied.now + 400 * DAY_MS)
    assert applied.append(b"a", key="k").first_offset == appended.first_offset
    assert applied.append(b"b", producer=(producer, epoch, 0)).duplicate
    assert applied(whole).duplicate
    assert not applied.append(b"d", key="new").duplicate
    assert applied.append(b"d", key="new").duplicate


def test_segment_ages_by_log_time_whatever_its_timestamps(applied: Applied) -> None:
    applied(CreateStream("daily", {"segment.ms": DAY_MS}, applied.now))
    applied.append(b"a", stream="daily", timestamp=applied.now + 400 * DAY_MS)
    stream = applied.machine.streams["daily"]
    assert not stream.has_overdue_segment(applied.now + DAY_MS - 1)
    assert stream.has_overdue_segment(applied.now + DAY_MS)


def test_dedupe_window_ends_with_its_stream(applied: Applied) -> None:
    applied.append(b"a", key="k")
    applied(DeleteStream("s", applied.now), CreateStream("s", {}, applied.now))
    assert not applied.append(b"a", key="k").duplicate


def test_far_future_timestamp_does_not_block_the_next(applied: Applied) -> None:
    first = applied.append(b"a").timestamp
    assert applied.append(b"b", timestamp=first - STEP_BACK_MS_MAX).timestamp == first
    assert applied.append(b"c", timestamp=first + DAY_MS).timestamp == first + DAY_MS
    assert applied.append(b"d", timestamp=first + 5).timestamp == first + 5


def test_time_does_not_go_back(applied: Applied) -> None:
    applied(Tick(applied.now + 10))
    applied(Tick(applied.now + 5))
    assert applied.machine.log_time == applied.now + 10


def test_future_dated_entries_are_clamped_to_the_start_of_log_time() -> None:
    applied = Applied(level=FIRST_LEVEL)
    applied(CreateStream("s", {}, applied.now))
    ahead = applied.now + 400 * DAY_MS
    applied.append(b"a", timestamp=ahead)
    producer, epoch = applied(RegisterProducer(None, ahead))
    whole = Transact([applied.batch(b"b")], [], "whole", bytes(16), ahead)
    applied(whole)
    held_up = applied.append(b"c", key="k")
    assert held_up.timestamp == ahead

    applied(RaiseLevel(2, applied.now))
    assert applied.machine.log_time == applied.now
    [row] = applied.machine.streams["s"].segments
    assert (row.first_at, row.last_at) == (applied.now, applied.now)
    assert applied.append(b"c", key="k").duplicate
    assert applied(whole).duplicate
    applied.now += 2 * DAY_MS
    assert not applied.append(b"c", key="k").duplicate
    assert not applied(whole).duplicate
    applied.now += 8 * DAY_MS
    applied(RegisterProducer(None, applied.now))
    assert applied.append(b"d", producer=(producer, epoch, 0)).code == "producer_expired"


async def test_failed_leadership_transfer_does_not_lose_the_next_tick(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the tick the next record gets an old log time, and retention removes it early."""
    cluster = await make_cluster()
    leader = await cluster.leader()
    await cluster.append(b"first")
    engine = leader._engine
    target = next(name for name, node in cluster.running.items() if node is not leader)
    cluster.running[target]._engine.stop()  # stays connected, but never takes over
    await asyncio.sleep(2 * engine_module.TICK_S)  # a tick is due
    monkeypatch.setattr(engine_module, "TICK_S", 3600.0)  # and no other will be

    assert engine.core.transfer_leadership(target)
    with pytest.raises(NoLeader):
        await leader.writes.append(append_of(b"refused"), timeout_s=60)
    engine.core._leadership.transfer.cancel()  # as at its deadline
    began = engine.clocks.log_ms()
    await leader.writes.append(append_of(b"second"), timeout_s=60)
    newest = engine.machine.streams["s"].segments.newest()
    assert newest is not None
    assert newest.last_at >= began
    await cluster.crash(target)


async def stay_quiet(cluster: Cluster) -> int:
    """Let five minutes pass without an entry, and return the log time after them."""
    leader = await cluster.leader()
    await cluster.append(b"last")
    for node in cluster.running.values():
        node._engine.clocks.log_ms()
        node._engine.clocks._log_ahead_ms += 300_000
    return leader._engine.clocks.log_ms()


async def test_restarted_followers_lose_no_time_when_the_leader_fails(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    before_ms = await stay_quiet(cluster)
    leader = await cluster.leader()
    for name in sorted(cluster.running.keys() - {leader.id}):
        await cluster.stop(name)
        await cluster.start(name)
        await cluster.leader()
    await cluster.crash(leader.id)
    assert (await cluster.leader())._engine.clocks.log_ms() >= before_ms - 60_000


async def test_leader_that_stops_keeps_its_time_in_the_log(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1)
    before_ms = await stay_quiet(cluster)
    await cluster.stop()
    await cluster.start()
    assert (await cluster.leader())._engine.clocks.log_ms() >= before_ms
