"""A node that is behind the retained log fetches the parts of a snapshot that it lacks."""

from __future__ import annotations

import asyncio
import logging
import shutil
from dataclasses import replace
from typing import Any

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.state.kafka import open_transactions
from cute_logger.replication.streams.compaction.merging import Outcome, RunWork
from cute_logger.replication.streams.disk import checkpoints
from cute_logger.replication.streams.snapshots import catchup, source
from support.replicas import FAST, Cluster, MakeCluster, kafka_append_of
from support.waiting import until

pytestmark = pytest.mark.slow

SHORT_LOG = Limits(
    wal_segment_bytes=32 << 10,
    wal_cache_bytes=8 << 10,
    wal_retain_bytes=16 << 10,
    checkpoint_bytes=64 << 10,
    cache_bytes=16 << 10,
)
VALUE_BYTES = 2_000


@pytest.fixture(autouse=True)
def said(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger=catchup.logger.name)


def fetched_bytes(caplog: pytest.LogCaptureFixture) -> list[int]:
    """Return the number of segment bytes that each snapshot fetched."""
    return [
        vars(record)["segment_bytes"]
        for record in caplog.records
        if record.message == "fetched a snapshot"
    ]


async def fill(cluster: Cluster, first: int, last: int) -> None:
    values = [b"%06d" % number * (VALUE_BYTES // 6) for number in range(first, last)]
    for start in range(0, len(values), 50):
        batch = values[start : start + 50]
        await asyncio.gather(*map(cluster.append, batch))


async def stop(cluster: Cluster, name: str) -> int:
    """Stop a node once it has applied everything; return the newest entry."""
    newest = max(node.status.applied_index for node in cluster.running.values())
    await until(
        lambda: cluster.running[name].status.applied_index >= newest, f"{name} to apply everything"
    )
    await cluster.stop(name)
    return newest


async def log_is_given_up(cluster: Cluster, index: int) -> None:
    """Wait until no running node still has the entry after `index`."""
    await until(
        lambda: all(
            node._engine.recovered.wal.first_index > index + 1 for node in cluster.running.values()
        ),
        "the log's beginning to be given up",
    )


async def all_equal(cluster: Cluster) -> None:
    await cluster.leader()
    values = [await cluster.values(name) for name in cluster.running]
    assert len(values) == 3
    assert values[0] == values[1] == values[2]


async def test_a_node_that_was_away_fetches_only_what_it_lacks(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster(limits=SHORT_LOG)
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    await fill(cluster, 0, 300)
    await cluster.append(b"known", idempotency_key="k")
    known = await stop(cluster, away)
    await fill(cluster, 300, 500)
    await log_is_given_up(cluster, known)

    await cluster.start(away)
    await all_equal(cluster)
    assert len(await cluster.values(away)) == 501
    (size,) = fetched_bytes(caplog)
    assert 150 * VALUE_BYTES < size < 250 * VALUE_BYTES
    assert (await cluster.append(b"known", idempotency_key="k")).duplicate


async def test_a_node_that_comes_late_gets_everything(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster(limits=SHORT_LOG, timing=FAST)
    await cluster.stop("n3")
    shutil.rmtree(cluster.folder_of("n3"))
    leader = await cluster.leader()
    await leader.writes.create_stream("empty", {}, timeout_s=60)
    await fill(cluster, 0, 300)
    await log_is_given_up(cluster, 0)

    await cluster.start("n3")
    await all_equal(cluster)
    assert fetched_bytes(caplog)
    assert cluster.running["n3"].reads.stream("empty").high_watermark == 0


async def test_fetched_snapshot_survives_and_continues_with_the_log(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster(limits=SHORT_LOG)
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    known = await stop(cluster, away)
    await fill(cluster, 0, 300)
    await log_is_given_up(cluster, known)
    await cluster.start(away)
    await all_equal(cluster)
    assert fetched_bytes(caplog)

    await fill(cluster, 300, 320)
    await all_equal(cluster)
    await cluster.stop()
    await cluster.start()
    await all_equal(cluster)
    assert await cluster.leader()
    assert len(await cluster.values(away)) == 320


async def test_fetch_continues_with_a_new_leader(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader stops during a fetch; the data staged so far is reused with the next leader."""
    monkeypatch.setattr(catchup, "PIECE_BYTES", 10_000)
    cluster = await make_cluster(limits=SHORT_LOG)
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    known = await stop(cluster, away)
    await fill(cluster, 0, 400)
    await log_is_given_up(cluster, known)
    await cluster.start(away)
    behind = cluster.running[away]
    await until(
        lambda: behind._engine.background.snapshots.fetching_index is not None, "fetching to begin"
    )
    other = next(name for name in cluster.running if name not in (away, leader.id))
    await leader.members.transfer_leadership(other, timeout_s=60)
    await all_equal(cluster)


@pytest.mark.parametrize("trims", [False, True], ids=["side", "trimmed segment"])
async def test_obsolete_files_are_kept_for_a_snapshot_that_lists_them(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, trims: bool
) -> None:
    """The other nodes have not materialized a segment reference yet, so they keep its staging
    stream and its stream's trimmed segments. Data that is found locally is not fetched."""
    step, source_of = RunWork.step, catchup.Catchup._source_of
    settling: list[Any] = []
    kept_back: list[catchup.ByteRange] = []

    def step_if_allowed(work: RunWork) -> tuple[int, Outcome]:
        return step(work) if work._files in settling else (0, Outcome.WAITS)

    def keep_segments_back(self: catchup.Catchup, ask: catchup.ByteRange) -> str | None:
        if ask.stream_id is None:
            return source_of(self, ask)
        kept_back.append(ask)
        return None

    monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 100)
    monkeypatch.setattr(RunWork, "step", step_if_allowed)
    monkeypatch.setattr(catchup.Catchup, "_source_of", keep_segments_back)
    cluster = await make_cluster(limits=replace(SHORT_LOG, checkpoint_after_trim_s=600))
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    await cluster.append(b"in a segment before the link")
    large = await kafka_append_of(leader, bytes(VALUE_BYTES))
    till = await leader.producers.register("till", is_kafka=True, timeout_s=60)
    await leader.open_transactions.hold(till, 0, large, timeout_s=60)
    await leader.open_transactions.end(till, commits=True, is_begun=True, timeout_s=60)
    await until(lambda: leader._engine.machine.backlog.compactions, "the link's run")
    if trims:
        await leader.writes.trim("s", 1, timeout_s=60)
    known = await stop(cluster, away)
    await fill(cluster, 0, 100)
    await log_is_given_up(cluster, known)

    with monkeypatch.context() as patch:
        patch.setattr(catchup.Catchup, "on_offer", lambda *_: None)
        patch.setattr(checkpoints, "WRITE_DELAY_S", 600)  # until the files are compared
        await cluster.start(away)
        engine = cluster.running[away]._engine
        settling.append(engine.recovered.stream_files)
        await until(lambda: engine.machine.backlog.deleted, "the side to be settled")
    await until(lambda: kept_back, "the files to be compared")
    saved = asyncio.Event()
    engine.background.persistence.checkpoint(saved.set)
    await saved.wait()
    monkeypatch.setattr(catchup.Catchup, "_source_of", source_of)
    await until(lambda: cluster.running[away]._engine is not engine, "the snapshot")
    assert cluster.running[away]._engine.recovered.stream_files.detected_damage == []
    await all_equal(cluster)


async def test_compaction_resumes_as_soon_as_the_follower_has_caught_up(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "IDLE_S", float("inf"))
    cluster = await make_cluster(limits=replace(SHORT_LOG, compaction_period_s=0.02))
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    known = await stop(cluster, away)
    await fill(cluster, 0, 100)
    await log_is_given_up(cluster, known)
    await cluster.start(away)
    await all_equal(cluster)
    assert fetched_bytes(caplog)

    leader = await cluster.leader()
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}
    await leader.writes.alter_stream("s", config, timeout_s=60)
    await until(lambda: leader._engine.machine.streams["s"].cleaned_until, "a compaction")
