"""A subscriber whose node loses power goes on at another one soon."""

from __future__ import annotations

from pathlib import Path

from cute_logger.node.frames.codec import BEAT_S
from cute_logger.replication.config import Timing
from support.extent import extent
from support.scenarios import assert_pass, play, said

PROBE_S = 0.2
"""Time for the probe that notices the silence, and for the new subscription."""


def test_the_pause_is_an_election_and_a_heartbeat_at_most() -> None:
    outcomes = play(Path(__file__).with_name("power_loss.py"), range(extent(3, 60)), [], 1)
    assert_pass(outcomes)
    pauses_s = [float(said(outcome, "subscriber")[-2]) for outcome in outcomes]
    assert max(pauses_s) < Timing().election_timeout_s_max + BEAT_S + PROBE_S, pauses_s
