"""The commands and the alerts on a cluster whose nodes have the setting `feature_level_max`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.replication.levels import BASE_LEVEL, NEWEST_LEVEL
from cute_logger.testing.cluster import ProcessCluster
from support.alerts import check_raised, scrape
from support.command import cute, cute_here
from support.processes import PATIENT
from support.waiting import DEADLINE_S

from .test_doctor import finds
from .test_rolling_upgrade import HOLD, until_level


@pytest.fixture
def held(tmp_path: Path) -> Iterator[ProcessCluster]:
    """A new cluster, whose level n3 holds."""
    cluster = ProcessCluster(tmp_path, settings=PATIENT)
    cluster.sites["n3"] = replace(cluster.sites["n3"], prefix=HOLD)
    cluster.start()
    yield cluster
    cluster.kill()


async def test_hold_is_a_note_and_raises_no_alert(held: ProcessCluster, tmp_path: Path) -> None:
    await held.leader()
    report = await finds(held, 0, None)
    (note,) = (each for each in report["notes"] if each["code"] == "level_held")
    assert f"on n3 holds the feature level at {BASE_LEVEL}" in note["reason"]

    status = await cute_here("cluster", "status", "--server", held.url("n1"))
    assert f"feature level {BASE_LEVEL}," in status.stdout.decode()
    assert note["reason"] in status.stderr

    figures = await scrape(held)
    async with asyncio.timeout(DEADLINE_S):
        while any('code="catching_up"' in series for series in figures):  # an old report's
            await asyncio.sleep(0.5)
            figures = await scrape(held)
    assert any('code="level_held"' in series for series in figures)
    check_raised(tmp_path, set(), figures, figures)


async def test_check_reports_a_folder_whose_level_has_risen(tmp_path: Path) -> None:
    async def check() -> str:
        done = await cute(
            *("node", "--check", "--id=n1", "--data", str(node.data_of("n1"))),
            *(f"--cluster=n1=127.0.0.1:{node.raft['n1']}", f"--http=127.0.0.1:{node.http['n1']}"),
            f"--feature-level-max={BASE_LEVEL}",
        )
        return done.stdout.decode()

    async def run_until_killed(prefix: tuple[str, ...], level: int) -> None:
        node.sites["n1"] = replace(node.sites["n1"], prefix=prefix)
        node.start()
        try:
            await node.leader()
            await until_level(node, level)
        finally:
            await asyncio.to_thread(node.kill)

    node = ProcessCluster(tmp_path, 1, ("--bootstrap-wait=0",))
    assert f"ok: feature_level_max: {BASE_LEVEL}," in await check()
    await run_until_killed(HOLD, BASE_LEVEL)
    assert f"ok: feature_level_max: {BASE_LEVEL}," in await check()
    await run_until_killed((), NEWEST_LEVEL)
    assert f"attention: feature_level_max: {BASE_LEVEL} has no effect" in await check()
