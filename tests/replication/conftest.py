from __future__ import annotations

import math
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits, Timing
from cute_logger.replication.streams.snapshots import source_choice
from support.patience import relax
from support.replicas import PATIENT, Cluster, MakeCluster


@pytest.fixture
async def make_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[MakeCluster]:
    # On a busy machine the leader can seem far away, and a follower would serve its snapshot.
    relax(monkeypatch, source_choice, FAR_S=math.inf)
    clusters: list[Cluster] = []

    async def make(
        count: int = 3,
        limits: Limits | None = None,
        timing: Timing = PATIENT,
        certificates: Path | None = None,
    ) -> Cluster:
        folder = tmp_path / str(len(clusters))
        cluster = Cluster(folder, count, limits or Limits(), timing, certificates)
        clusters.append(cluster)
        await cluster.start()
        leader = await cluster.leader()
        await leader.writes.create_stream("s", {}, timeout_s=60)
        return cluster

    yield make
    for cluster in clusters:
        await cluster.stop()
