"""Every job ends in time. `make job-endings` runs hundreds of seeds."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.extent import extent
from support.scenarios import assert_pass, play, play_cases

CASES = [
    "busy workers",
    "busy workers with a time limit",
    "an idle worker",
    "an endless job",
    "an endless job on a topic",
    "endless jobs in all workers",
    "a lost lease",
    "no job",
    "an idle worker on a topic",
    "an endless last attempt",
]


def test_every_job_of_a_drawn_service_ends() -> None:
    scenario = Path(__file__).with_name("every_job_ends.py")
    assert_pass(play(scenario, extent([2, 9, 11], range(20)), [], 1))


@pytest.fixture(scope="module")
def outcomes():
    return play_cases(Path(__file__).with_name("last_attempts.py"), CASES)


@pytest.mark.parametrize("case", CASES)
def test_jobs_begin_in_time_with(outcomes, case: str) -> None:
    assert_pass([outcomes[case]])
