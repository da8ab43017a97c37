"""Lost responses and outages cost a live worker or consumer nothing."""

from __future__ import annotations

from pathlib import Path

from support.extent import extent
from support.scenarios import assert_pass, play


def test_only_a_job_that_has_run_becomes_a_dead_letter() -> None:
    assert_pass(play(Path(__file__).with_name("lost_jobs.py"), range(extent(2, 3)), [], 1))


def test_holders_renew_first_after_an_outage() -> None:
    assert_pass(play(Path(__file__).with_name("outage.py"), extent([1], [0, 1]), [], 1))
