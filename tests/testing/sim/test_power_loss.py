"""A subscriber whose node loses power soon resumes on another node."""

from __future__ import annotations

from pathlib import Path

from cute_logger.replication.config import Timing
from support.extent import extent
from support.scenarios import assert_pass, play, said

TRIPS_S = 0.05
"""Time for the round trips of a vote, a probe and a new subscription."""


def test_the_pause_is_an_election_and_a_heartbeat_at_most() -> None:
    outcomes = play(Path(__file__).with_name("power_loss.py"), range(extent(6, 60)), [], 1)
    assert_pass(outcomes)
    timing = Timing()
    for outcome in outcomes:
        (noted,) = (line for line in said(outcome, "subscriber") if line[0].isdigit())
        pause_s, elections = map(float, noted.split())
        limit_s = elections * timing.election_timeout_s_max + timing.append_period_s + TRIPS_S
        assert pause_s < limit_s, outcome.seed
