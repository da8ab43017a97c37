"""The choice of the learner that keeps a client's subscriptions."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.client.models.cluster import ClusterInfo, NodeInfo
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.routing.site import AVOID_S, LEAVE_S, Site

VOTER, LEARNER = "http://voter:1", "http://learner:1"
NEAR_S, FAR_S = 0.001, 0.08


def view_of(node: str, **changes: Any) -> ClusterInfo:
    """Return a node's view, with `changes` to the learner's report."""
    voter = NodeInfo(VOTER, VOTER, None, "voter", "leader", 9, True, 0)
    learner = NodeInfo(LEARNER, LEARNER, None, "learner", "follower", 5, True, 0)
    report = {"keeps_readers": True, "is_receiving": True, "has_caught_up": True, **changes}
    return ClusterInfo("id", node, VOTER, 1, 5, 5, nodes=[voter, replace(learner, **report)])


def second_site(**changes: Any) -> Site:
    site = Site(Endpoints([VOTER, LEARNER]))
    site.record_view(VOTER, view_of(VOTER), FAR_S, 0)
    site.record_view(LEARNER, view_of(LEARNER, **changes), NEAR_S, 0)
    return site


@pytest.mark.parametrize(
    ("urls", "voter_s", "learner_s", "is_kept"),
    [
        ([VOTER, LEARNER], FAR_S, NEAR_S, True),
        ([LEARNER, VOTER], NEAR_S, FAR_S, False),
        ([VOTER, LEARNER], NEAR_S, NEAR_S, False),
        ([LEARNER, VOTER], NEAR_S, NEAR_S, True),
    ],
)
def test_learner_keeps_only_the_readers_of_its_site(
    urls: list[str], voter_s: float, learner_s: float, is_kept: bool
) -> None:
    site = Site(Endpoints(urls))
    site.record_view(VOTER, view_of(VOTER), voter_s, 0)
    site.record_view(LEARNER, view_of(LEARNER), learner_s, 0)
    site.record_view(VOTER, view_of(VOTER), 3.0, 0)  # a slow response changes no distance
    assert bool(site.choose(0)) is is_kept


def test_idle_learner_is_left_only_while_the_leader_is_reached() -> None:
    site = second_site(is_receiving=False)
    assert site.choose(100)
    site.record_view(VOTER, replace(view_of(VOTER), leader=None), FAR_S, 100)
    assert site.choose(200)
    site.record_view(VOTER, view_of(VOTER), FAR_S, 200)
    assert site.choose(200)
    assert not site.choose(200 + LEAVE_S)
    site.record_no_leader()
    assert site.choose(200 + LEAVE_S)


def test_failed_silent_or_promoted_learner_keeps_no_readers() -> None:
    site = second_site()
    site.avoid(LEARNER, 0)
    assert not site.choose(0)
    assert site.choose(AVOID_S)
    site.record_silence(LEARNER)
    assert not site.choose(AVOID_S)
    site.record_view(LEARNER, view_of(LEARNER, role="voter", keeps_readers=False), NEAR_S, 0)
    assert not site.choose(AVOID_S)


def test_read_waits_in_the_client_only_for_a_learner_that_is_catching_up() -> None:
    assert second_site(behind_ms=2000).choose(0).must_catch_up(6)
    assert not second_site(behind_ms=2000).choose(0).must_catch_up(5)
    assert not second_site(behind_ms=100).choose(0).must_catch_up(6)
    assert second_site(has_caught_up=False).choose(0).must_catch_up(0)


def test_voter_reports_on_a_learner_that_cannot_check_tokens() -> None:
    site = second_site()
    site.record_view(LEARNER, None, 1.0, 0)
    site.record_view(VOTER, view_of(VOTER, has_caught_up=False), FAR_S, 0)
    assert site.choose(0).must_catch_up(0)
    site.record_view(VOTER, view_of(VOTER, is_receiving=None), FAR_S, 0)
    assert not site.choose(LEAVE_S)


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_learner_that_is_not_ready_is_left_unless_it_is_catching_up(has_caught_up: bool) -> None:
    site = second_site()
    site.record_not_ready(LEARNER)
    assert site.choose(0).must_catch_up(0)
    site.record_view(LEARNER, view_of(LEARNER, has_caught_up=has_caught_up), NEAR_S, 0)
    assert (site.choose(0) is None) is has_caught_up
