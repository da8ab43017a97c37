"""After `cute cluster can-stop` says yes, that node can be stopped, and an append succeeds."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from cute_logger import AsyncClient, ClusterInfo, NodeInfo, NoLeader
from cute_logger.commands.health import quorum, survey
from cute_logger.commands.health.quorum import check_can_stop, stop_verdict
from cute_logger.common.health.verdict import assess
from cute_logger.testing.cluster import CuteCluster
from support.command import cute_here
from support.extent import sampled
from support.waiting import DEADLINE_S, until


def reserve(cluster: CuteCluster, node: str, times_free: int) -> None:
    """Restart the node with a `disk_reserve` that is a multiple of its free space."""
    size = times_free * shutil.disk_usage(cluster._folder).free
    process = cluster._nodes[node]
    process._command = ["env", f"CUTE_DISK_RESERVE={size}", *process._command]
    cluster.restart(node)


HARMLESS: dict[str, Callable[[CuteCluster, str], None]] = {
    "slow_disk": lambda cluster, node: cluster.slow_disk(node, 0.2),
    "slow_network": lambda cluster, node: cluster.slow_network(node, 0.1),
    "shift_clock": lambda cluster, node: cluster.shift_clock(node, 3600),
    "low_disk": lambda cluster, node: reserve(cluster, node, 2),
}
"""Faults with which a node still counts."""
FAULTS = HARMLESS | {
    "kill": CuteCluster.kill,
    "pause": CuteCluster.pause,
    "partition": lambda cluster, node: cluster.partition([node]),
    "hang_disk": CuteCluster.hang_disk,
    "very_slow_disk": lambda cluster, node: cluster.slow_disk(node, 2),
    "very_slow_network": lambda cluster, node: cluster.slow_network(node, 1),
    "full_disk": lambda cluster, node: reserve(cluster, node, 20),
}
PLACES = ("follower-follower", "follower-leader", "leader-follower")
"""The role of the faulty node, and that of the healthy one which the operator wants to stop."""
CASES = [f"{fault}-{place}" for fault in FAULTS for place in PLACES]
SAMPLE = ("full_disk-follower-follower", "hang_disk-follower-leader", "low_disk-follower-follower")


@pytest.mark.parametrize("case", sampled(CASES, SAMPLE))
async def test_append_succeeds_after_an_approved_stop(case: str, tmp_path: Path) -> None:
    """The cluster is idle, so no append has revealed the fault."""
    fault, faulty_role, stopped_role = case.split("-")
    with await asyncio.to_thread(CuteCluster, tmp_path) as cluster:
        leader = cluster.leader
        followers = [node for node in cluster.nodes if node != leader]
        faulty = leader if faulty_role == "leader" else followers[0]
        stopped = leader if stopped_role == "leader" else followers[1]
        await asyncio.to_thread(FAULTS[fault], cluster, faulty)

        async def is_approved() -> bool:
            servers = ",".join(cluster.urls)
            return (await cute_here("cluster", "can-stop", stopped, "--server", servers)).code == 0

        async def is_measured() -> bool:
            async with AsyncClient(cluster.urls, timeout=DEADLINE_S) as log:
                links = {node.id: node.links_ms or {} for node in (await log.cluster()).nodes}
            return min((ms or 0 for ms in links[faulty].values()), default=0) > 1_200

        if fault == "very_slow_network":
            await until(is_measured, "the long round trips")
        if fault in HARMLESS:
            await until(is_approved, "a yes for the healthy node")
        elif not await is_approved():
            stopped = faulty
            await until(is_approved, "a yes for the faulty node")
        await asyncio.to_thread(cluster._nodes[stopped].stop)
        async with AsyncClient(cluster.urls, timeout=DEADLINE_S) as log:
            await log.create_stream("orders")
            assert (await log.produce("orders", [b"one"])).last_offset == 0


LOW = {"disk_is_short": True, "disk_is_full": False}
FULL = {"disk_is_short": True, "disk_is_full": True}


@pytest.mark.parametrize(
    ("others", "may_fail", "reason"),
    [
        ([LOW], 1, "2 others have everything"),
        ([FULL], 0, "n3 has a full disk"),
        ([{"wal_wait_ms": 6_000}], 0, "n3 has a disk that does not respond"),
        ([{"connected": False}], 0, "n3 cannot be reached"),
        ([{"links_ms": {"n1": 2_000, "n2": 2_000}}], 0, "n3 has round trips that are too long"),
        ([{"links_ms": {"n1": 2_000, "n2": 1}}], 1, "2 others have everything"),
        ([{}, {}, FULL], 1, "3 others have everything"),
        ([{}, LOW, FULL], 0, "n4 is low on disk space and n5 has a full disk"),
    ],
)
def test_may_fail_and_can_stop_agree(
    others: list[dict[str, Any]], may_fail: int, reason: str
) -> None:
    nodes = [
        replace(NodeInfo(f"n{number}", None, None, "voter", "", 9, True, 0), **changes)
        for number, changes in enumerate([{}, {}, *others], 1)
    ]
    status = ClusterInfo("c", "n1", "n1", 1, 9, 9, 7, nodes)
    verdict = stop_verdict(status, "n2", 9)
    assert (assess(status, 0).may_fail, verdict.can_stop) == (may_fail, may_fail > 0)
    assert reason in verdict.reason


def status_with(*changes: dict[str, Any]) -> ClusterInfo:
    """Return the status of the leader n1, with a voter for each of `changes`."""
    healthy = NodeInfo("", None, None, "voter", "", 9, True, 0)
    nodes = [replace(healthy, id=f"n{number}", **each) for number, each in enumerate(changes, 1)]
    return ClusterInfo("c", "n1", "n1", 1, 9, 9, 8, nodes)


DRAINED = {"drained": True}
ABSENT = {"connected": False}


@pytest.mark.parametrize(
    ("others", "node", "reason"),
    [
        ([{}, {"links_ms": {"n1": 1}}], "n1", "no leader could be elected: n2 cannot reach n3"),
        ([{}, {"links_ms": {"n1": 1, "n2": 2_000}}], "n1", "between n2 and n3 are too long"),
        ([LOW, DRAINED], "n1", None),
        ([{}, {}, LOW, ABSENT | {"last_disk": "full"}], "n2", "and its disk was full"),
        ([{}, {}, LOW, ABSENT | {"last_disk": "ok"}], "n2", None),
        ([{}, {}, LOW, ABSENT], "n2", "n5 cannot be reached, so its disk may be full"),
        ([{}, LOW, LOW, ABSENT], "n2", None),
    ],
)
def test_verdict_asks_who_would_lead_and_whom_it_would_count(
    others: list[dict[str, Any]], node: str, reason: str | None
) -> None:
    status = status_with({}, *others)
    verdict = stop_verdict(status, node, 9)
    assert verdict.can_stop == (reason is None)
    assert (reason or "others have everything") in verdict.reason
    assert assess(status, 0).may_fail == (0 if reason else 1)


@pytest.mark.parametrize(("node", "can_stop"), [("n1", False), ("n3", False), ("n4", True)])
def test_verdict_says_that_appends_are_already_refused(node: str, can_stop: bool) -> None:
    status = status_with({"refuses_appends": True}, LOW, LOW, {"role": "learner"})
    verdict = stop_verdict(status, node, 9)
    assert verdict.can_stop == can_stop
    assert verdict.reason.startswith("appends are already refused for lack of disk space")
    assert "Free space" in verdict.reason
    assert "would stop" not in verdict.reason
    assert "already" not in stop_verdict(status_with({}, {}, FULL), "n2", 9).reason


def test_may_fail_tries_each_combination_of_failures() -> None:
    cut_off = {"links_ms": dict.fromkeys(("n1", "n2", "n3"), 1)}
    assert assess(status_with({}, {}, {}, cut_off, {}), 0).may_fail == 2
    nearly_alone = {"links_ms": dict.fromkeys(("n1", "n2"), 1)}
    assert assess(status_with({}, {}, nearly_alone, {}, {}), 0).may_fail == 1


def test_may_fail_waits_for_the_links_of_a_node_that_has_just_started() -> None:
    status = status_with({}, {}, {"links_ms": {"n1": 1}, "uptime_ms": 500})
    assert assess(status, 0).may_fail == 1
    assert not stop_verdict(status, "n1", 9).can_stop


class Scripted:
    """A client that gets these statuses in turn, and then the last one again."""

    def __init__(self, *statuses: ClusterInfo) -> None:
        self.statuses = [*statuses]

    async def probe_cluster(self) -> ClusterInfo:
        return self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]


def seen_by(node: str, leader: str | None, term: int, commit: int, *matches: int) -> ClusterInfo:
    nodes = [
        NodeInfo(f"n{number}", None, None, "voter", "", match, True, 0)
        for number, match in enumerate(matches, 1)
    ]
    return ClusterInfo("c", node, leader, term, commit, commit, 7, nodes)


@pytest.fixture
def counted_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the check's clock by a quarter of a second at each reading."""
    monkeypatch.setattr(quorum, "monotonic", count(step=0.25).__next__)
    monkeypatch.setattr(quorum, "_POLL_S", 0)


async def test_entries_that_a_lagging_follower_lacks_are_no_test_write(counted_time) -> None:
    client = Scripted(seen_by("n2", "n1", 1, 5, 0, 5, 0), seen_by("n1", "n1", 1, 9, 9, 5, 9))
    assert not (await check_can_stop(client, "n2")).can_stop


@pytest.mark.parametrize(("match", "can_stop"), [(11, False), (12, True)])
async def test_check_starts_over_after_an_election(
    counted_time, match: int, can_stop: bool
) -> None:
    client = Scripted(
        seen_by("n1", "n1", 1, 9, 9, 9, 9),
        seen_by("n1", None, 2, 9, 9, 0, 0),
        seen_by("n2", "n2", 2, 11, 9, 11, 11),
        seen_by("n2", "n2", 2, match, 9, 12, match),
    )
    assert (await check_can_stop(client, "n1")).can_stop == can_stop


class Nodes:
    """The statuses that the nodes respond with, by URL. Other URLs never respond."""

    def __init__(self) -> None:
        self.views: dict[str, ClusterInfo] = {}
        self.asked: list[str] = []

    async def status_at(self, url: str) -> ClusterInfo:
        self.asked.append(url)
        return self.views.get(url) or await asyncio.Future()


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes()
    monkeypatch.setattr(survey, "_status_at", nodes.status_at)
    monkeypatch.setattr(survey, "RESPONSE_S", 3600)
    return nodes


def hiding_n5(fourth: dict[str, Any]) -> ClusterInfo:
    """Return the status of a leader of five voters that does not hear n5, although n2 does."""
    hears_all = {"links_ms": dict.fromkeys(("n1", "n3", "n4", "n5"), 1)}
    status = status_with({}, hears_all, {}, fourth, ABSENT | {"last_disk": "ok"})
    return replace(status, commit_index=8)


def own_view(disk: dict[str, Any]) -> ClusterInfo:
    return replace(status_with(ABSENT, {}, {}, LOW, disk), node="n5")


@pytest.mark.parametrize(("disk", "can_stop"), [({}, True), (FULL, False)])
async def test_voter_that_only_followers_hear_is_asked_about_its_disk(
    counted_time, nodes: Nodes, disk: dict[str, Any], can_stop: bool
) -> None:
    """Only n2 knows its address, and n3 hangs."""
    nodes.views["http://n2"] = replace(
        status_with({}, {}, {}, {}, {"http": "http://n5"}), node="n2"
    )
    nodes.views["http://n5"] = own_view(disk)
    check = check_can_stop(Scripted(hiding_n5(LOW)), "n1", ["http://n3", "http://n2"])
    assert (await asyncio.wait_for(check, DEADLINE_S)).can_stop == can_stop


async def test_hidden_voter_that_gives_no_status_may_have_a_full_disk(
    counted_time, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(survey, "RESPONSE_S", 0.05)
    nodes.views["http://other"] = replace(own_view({}), cluster_id="other")
    verdict = await check_can_stop(Scripted(hiding_n5(LOW)), "n1", ["http://n5", "http://other"])
    assert "n5 cannot be reached, so its disk may be full" in verdict.reason


@pytest.mark.parametrize(
    ("fourth", "node"),
    [({}, "n1"), ({}, "n2"), ({}, "n5"), (DRAINED, "n4"), (LOW | {"role": "learner"}, "n4")],
)
async def test_yes_does_not_wait_for_a_hidden_voter_that_cannot_change_it(
    counted_time, nodes: Nodes, fourth: dict[str, Any], node: str
) -> None:
    nodes.views["http://n5"] = own_view({})
    assert (await check_can_stop(Scripted(hiding_n5(fourth)), node, ["http://n5"])).can_stop
    assert not nodes.asked


async def test_verdict_is_about_the_cluster_after_the_wait_for_a_hidden_voter(
    counted_time, nodes: Nodes
) -> None:
    nodes.views["http://n5"] = own_view({})
    client = Scripted(hiding_n5(LOW), status_with({}, {}, ABSENT, ABSENT, ABSENT))
    assert not (await check_can_stop(client, "n1", ["http://n5"])).can_stop


async def test_check_ends_if_no_leader_is_elected(counted_time) -> None:
    client = Scripted(seen_by("n1", "n1", 1, 9, 9, 9, 9), seen_by("n1", None, 2, 9, 9, 0, 0))
    with pytest.raises(NoLeader):
        await check_can_stop(client, "n2")
