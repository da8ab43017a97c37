"""Tests of the applications in this folder; `make load NAME=applications` is the long version."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from campaigns.drills.applications import keep_busy
from campaigns.drills.drilled import drilled
from cute_logger.testing import CuteCluster


async def test_example_applications_lose_and_duplicate_nothing(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    work = partial(keep_busy, tmp_path / "app.log", 1)
    report, found = await drilled(cute_cluster, work, 2 * ["kill-leader"])
    assert (report.verdict, report.violations) == ("PASS", [])
    assert len(report.events) == 2
    assert min(found["orders, lines and jobs each"], found["programs killed"]) > 0
