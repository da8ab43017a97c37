"""Doctor's note on a member that stays connected to the leader, but names none."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from cute_logger.client import ClusterInfo, ClusterUnreachable, NodeInfo
from cute_logger.commands.health import leaderless
from cute_logger.commands.health import survey as surveys
from cute_logger.commands.health.diagnosis import assess_survey

NODES = [
    NodeInfo(name, f"http://{name}", f"{name}:1", "voter", "follower", 5, True, 0)
    for name in ("n1", "n2", "n3")
]
LEADER = ClusterInfo("cluster", "n1", "n1", 2, 5, 5, nodes=NODES)
FOLLOWING = replace(LEADER, node="n3")
LOST = replace(FOLLOWING, leader=None)
WITHOUT_N3 = replace(LEADER, nodes=[*NODES[:2], replace(NODES[2], connected=False)])
SILENT = ClusterUnreachable("timed out")


@pytest.fixture
def clock(monkeypatch):
    """The time, which passes only by `response_s` for each response of n3."""
    clock = SimpleNamespace(now=0.0, response_s=0.0)
    monkeypatch.setattr(leaderless, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def examine(monkeypatch, clock):
    """Return doctor's assessment, and its requests; each node repeats its last given response."""

    async def run(n1, n3):
        responses = {"http://n1": n1, "http://n2": [replace(LEADER, node="n2")], "http://n3": n3}
        requests = Counter()

        async def status_at(url):
            response = responses[url][min(requests[url], len(responses[url]) - 1)]
            requests[url] += 1
            if url == "http://n3":
                clock.now += clock.response_s
            if isinstance(response, Exception):
                raise response
            return response

        async def without_groups(survey, url, view):
            return survey

        monkeypatch.setattr(leaderless, "SAMPLE_PERIOD_S", 0)
        monkeypatch.setattr(surveys, "_status_at", status_at)
        monkeypatch.setattr(surveys, "_with_replicated_state", without_groups)
        return assess_survey(await surveys.survey_cluster(["http://n1"])), requests

    return run


def noted(assessment):
    return [note.node for note in assessment.notes if note.code == "names_no_leader"]


async def test_member_that_keeps_naming_no_leader_gets_a_note(examine):
    assessment, _ = await examine([LEADER], [LOST])
    assert noted(assessment) == ["n3"]
    assert assessment.level == 0


async def test_slow_responses_do_not_multiply_the_wait(examine, clock):
    clock.response_s = 1.5
    assessment, _ = await examine([LEADER], [LOST])
    assert noted(assessment) == ["n3"]
    assert clock.now == 3 * clock.response_s


async def test_healthy_cluster_is_queried_once(examine):
    assessment, requests = await examine([LEADER], [FOLLOWING])
    assert noted(assessment) == []
    assert set(requests.values()) == {1}


@pytest.mark.parametrize(
    ("n1", "n3"),
    [
        pytest.param([LEADER], [LOST] * leaderless.SAMPLES + [FOLLOWING], id="follows at last"),
        pytest.param([LEADER], [LOST, FOLLOWING, LOST], id="follows in between"),
        pytest.param([LEADER, replace(LEADER, term=3)], [LOST], id="another election"),
        pytest.param([LEADER, replace(LEADER, leader=None)], [LOST], id="leader steps down"),
        pytest.param([LEADER, SILENT], [LOST], id="leader stops"),
        pytest.param([LEADER], [LOST, SILENT], id="member stops"),
        pytest.param([LEADER, WITHOUT_N3], [LOST], id="member is cut off"),
        pytest.param([LEADER], [replace(LOST, cluster_id=None)], id="member is joining"),
    ],
)
async def test_passing_states_get_no_note(examine, n1, n3):
    assessment, _ = await examine(n1, n3)
    assert noted(assessment) == []
