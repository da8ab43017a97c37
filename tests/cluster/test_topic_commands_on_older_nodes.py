"""`cute read` and `cute tail` print a topic in commit order before the upgrade has ended."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from cute_logger import AsyncClient
from cute_logger.replication.levels import ONE_LOG
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of, held_at_level
from support.printed_twins import (
    PLAIN,
    TOPIC,
    Twins,
    check_read,
    check_tail,
    random_read,
    time_of,
)
from support.processes import PATIENT
from support.releases import BY_VERSION
from support.waiting import DEADLINE_S


@pytest.mark.parametrize("nodes", ["0.17.0", "held"])
async def test_topic_is_printed_as_a_plain_stream(tmp_path: Path, nodes: str) -> None:
    if nodes == "held":
        prefix = held_at_level(ONE_LOG - 1, tmp_path / "held")
    else:
        prefix = command_of(BY_VERSION[nodes])
    cluster = ProcessCluster(
        tmp_path, 1, PATIENT, sites={"n1": Site("127.0.0.1", tmp_path, prefix)}
    )
    cluster.start()
    try:
        await cluster.leader()
        url, random = cluster.urls[0], Random(1)
        async with AsyncClient(url, timeout=DEADLINE_S) as log:
            twins = Twins(log, random)
            for name in PLAIN, TOPIC:
                await log.create_stream(name)
            await check_tail(url, twins, f"--from {time_of(0)}")  # a plain stream grows
            for _ in range(15):
                await twins.commit()
            await check_tail(url, twins, "--from -7 --key k1")
            await check_tail(url, twins, f"--from {time_of(30)}")
            for _ in range(12):
                await check_read(url, random_read(random))
    finally:
        cluster.stop()
