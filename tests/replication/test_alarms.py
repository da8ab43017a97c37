"""A problem is logged when it starts, once a minute while it lasts, and when it ends."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from cute_logger.common.health.model import CatchUp
from cute_logger.replication.api.alarms import PATIENCE_S, REMIND_S, STALLED_S, Alarms, alerts
from cute_logger.replication.model.cluster_status import ClusterStatus, NodeStatus
from cute_logger.replication.model.limits import LimitUse
from cute_logger.replication.runtime import clock


def node(name: str) -> NodeStatus:
    return NodeStatus(
        id=name,
        http=f"http://{name}",
        raft=f"{name}:1",
        role="voter",
        state="follower",
        match_index=None,
        connected=True,
        last_seen_ms=0,
        clock_offset_ms=0,
        version="1",
        drained=False,
        uptime_ms=0,
        disk_free_bytes=1 << 30,
        disk_bytes=1 << 40,
        fsync_p99_ms=None,
        round_trip_ms=None,
        disk_is_short=False,
        disk_full_in_ms=None,
        damaged_places=0,
        file_limit=None,
        settings={"check_quorum": 1_000},
    )


N1, N2, N3 = node("n1"), node("n2"), node("n3")
WELL = ClusterStatus("c", "n1", "n1", 1, 7, 7, 3, [N1, N2, N3], {})
LOST = replace(N3, connected=False)
OFF = replace(N1, clock_offset_ms=5_000)
SHORT = replace(N1, disk_is_short=True)
OTHER = replace(N1, settings={"check_quorum": 2_000})
FULL = LimitUse("tokens", 9_000, 10_000, {}, "9,000 of 10,000 tokens: revoke some")
ALONE = replace(WELL, leader=None, waits_for={"n2": "cannot be reached"})


@pytest.mark.parametrize(
    ("status", "event", "runbook"),
    [
        (replace(WELL, nodes=[N1, N2, LOST]), "a node is unreachable: n3", "peer-down"),
        (ALONE, "no leader", "no-leader"),
        (replace(ALONE, cluster_id=None), "the cluster is waiting to bootstrap", "first-start"),
        (
            replace(WELL, nodes=[replace(SHORT, refuses_appends=True), N2, N3]),
            "appends are refused: low disk space",
            "disk-short",
        ),
        (replace(WELL, nodes=[OFF, N2, N3]), "the clock differs from the majority's", "clock-off"),
        (
            replace(WELL, leader="n2", nodes=[OTHER, N2, N3]),
            "settings differ from the leader's",
            "settings",
        ),
        (replace(WELL, limits=[FULL]), "near or above a limit: tokens", "limits"),
    ],
)
def test_alarm_logs_its_start_a_reminder_each_minute_and_its_end(
    status: ClusterStatus,
    event: str,
    runbook: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    now = 100.0
    monkeypatch.setattr(clock, "now", lambda: now)
    alarms = Alarms()
    alarms.check(status)
    assert not caplog.records, "an election or a planned transfer is no trouble"
    for _ in range(int(PATIENCE_S + REMIND_S + 1)):
        now += 1
        alarms.check(status)
    alarms.check(WELL)
    alarms.check(WELL)
    told = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert told == [("WARNING", event), ("WARNING", event), ("INFO", f"over: {event}")]
    assert caplog.records[0].runbook == f"docs/runbooks/{runbook}.md"  # type: ignore[attr-defined]


def test_throttling_is_logged_by_the_node_concerned() -> None:
    throttled = replace(N2, cpu_limit_millicores=250, cpu_throttled_percent=99, timer_delay_ms=75)
    status = replace(WELL, nodes=[N1, throttled, N3])
    assert not [*alerts(status)]
    (alert,) = alerts(replace(status, node="n2"))
    assert (alert.event, alert.runbook) == ("note: cpu_throttled", "slow")
    assert "throttled in 99% of the periods" in str(alert.facts["reason"])


def test_any_other_finding_is_logged_by_the_node_concerned() -> None:
    status = replace(WELL, nodes=[N1, replace(N2, damaged_places=1), N3])
    assert not [*alerts(status)]
    assert [each.event for each in alerts(replace(status, node="n2"))] == [
        "needs attention: damage"
    ]


@pytest.mark.parametrize("role", [{}, {"role": "learner", "becomes_voter": True}])
def test_catch_up_is_a_warning_only_once_it_stalls(role, monkeypatch, caplog) -> None:
    caplog.set_level(logging.INFO)
    late = replace(N3, has_caught_up=False, uptime_ms=60_000, behind_ms=600_000, **role)
    alarms = Alarms()

    def check(now: float, fetched_bytes: int) -> set[str]:
        monkeypatch.setattr(clock, "now", lambda: now)
        me = replace(late, catch_up=CatchUp(fetched_bytes, 1000, None))
        alarms.check(replace(WELL, node="n3", nodes=[N1, N2, me]))
        return {record.levelname for record in caplog.records}

    check(0, 0)
    assert check(100, 1) == {"INFO"}
    assert check(100 + STALLED_S, 1) == {"INFO", "WARNING"}


def test_restarted_young_cluster_does_not_claim_to_bootstrap() -> None:
    status = replace(ALONE, cluster_id=None, is_member=True, is_bootstrapping=False)
    assert [each.event for each in alerts(status)] == ["no leader"]
