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
from cute_logger.common.health.status import member_of
from cute_logger.replication.streams.snapshots.source import SnapshotSource
from support.waiting import until

NODES = [
    NodeInfo(name, f"http://{name}", f"{name}:1", "voter", "follower", 5, True, 0)
    for name in ("n1", "n2", "n3")
]
LEADER = ClusterInfo("cluster", "n1", "n1", 2, 5, 5, nodes=NODES)
FOLLOWING = replace(LEADER, node="n3")
LOST = replace(FOLLOWING, leader=None)
WITHOUT_N3 = replace(LEADER, nodes=[*NODES[:2], replace(NODES[2], connected=False)])
SILENT = ClusterUnreachable("timed out")
SHORT_LOG = {"wal_retain_bytes": 0, "wal_segment_bytes": 1 << 20, "checkpoint_bytes": 1 << 20}


def leader_at(commit_index, *, n3_has):
    nodes = [*NODES[:2], replace(NODES[2], match_index=n3_has)]
    return replace(LEADER, commit_index=commit_index, nodes=nodes)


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


async def test_member_that_trails_a_busy_leader_gets_the_note(examine):
    statuses = [leader_at(index, n3_has=index - 25) for index in range(100, 300, 10)]
    assessment, _ = await examine(statuses, [LOST])
    assert noted(assessment) == ["n3"]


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
        pytest.param([leader_at(9, n3_has=5)], [LOST], id="snapshot or long message is due"),
        pytest.param([leader_at(0, n3_has=0)], [LOST], id="sole voter waits for its fsync"),
        pytest.param([LEADER], [replace(LOST, term=3)], id="candidate waits for its fsync"),
    ],
)
async def test_passing_states_get_no_note(examine, n1, n3):
    assessment, _ = await examine(n1, n3)
    assert noted(assessment) == []


@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
async def test_member_that_waits_for_a_snapshot_gets_no_note(cluster, monkeypatch):
    """The leader sends it no heartbeats until it has read its checkpoint."""
    leader, _, member = cluster
    await leader.create("orders")
    await member.replica.stop()
    member.context.replica = None
    journal = leader.replica._engine.core.journal
    needed_index = journal.last_index + 1

    async def has_dropped_the_entry():
        await leader.append("orders", "x" * 500_000)
        return journal.base_index > needed_index

    await until(has_dropped_the_entry)
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotSource, "pin", lambda source: None)
        await member.recover()

        async def survey_with_the_member():
            survey = await surveys.survey_cluster([leader.config.http_url])
            is_connected = member_of(survey.best_view(), member.config.id).connected
            return is_connected and member.config.http_url in survey.views and survey

        survey = await until(survey_with_the_member)
    assert survey.views[member.config.http_url].leader is None
    assert noted(assess_survey(survey)) == []
    await until(lambda: member.replica.status.ready)
