"""The web UI's verdict on a cluster's health."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, replace
from typing import Any

import pytest
import pytest_asyncio

from cute_logger.client import ClusterInfo, NodeInfo
from cute_logger.common.health.model import Overload, SlotUsage
from cute_logger.common.health.status import CertificateValidity
from cute_logger.common.health.verdict import assess
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP

pytestmark = ONE_LOOP

SAY = """async ([cluster, members]) => {
  const { verdict } = await import("/page/verdict.js");
  const { title, findings = [] } = verdict({ cluster }, new Map(members));
  return [title, ...findings.map((each) => each.code)];
}"""

MERGED = """async (members) => {
  const { merged } = await import("/page/views/events.js");
  return merged(new Map(members));
}"""

TITLES = """async (events) => {
  const { titleOf } = await import("/page/views/events.js");
  return events.map(titleOf);
}"""


def status(count: int, changes: dict[str, Any] | None = None, **cluster: Any) -> dict[str, Any]:
    """Return a status with its verdict; `changes` apply to the last of `count` nodes."""
    names = [f"n{number}" for number in range(1, count + 1)]
    nodes = [NodeInfo(name, None, None, "voter", "", 9, True, 0, version="1.2") for name in names]
    nodes[-1] = replace(nodes[-1], **changes or {})
    info = replace(ClusterInfo("old", "n1", "n1", 1, 9, 9, 7, nodes), **cluster)
    found = assess(info, 0)
    return asdict(info) | asdict(found) | {"verdict": found.verdict}


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """A single node that serves the web UI."""
    node = ProcessCluster(tmp_path_factory.mktemp("alone"), 1)
    node.start()
    yield node
    node.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def say(alone: ProcessCluster, visit) -> Any:
    """A function that returns the verdict on a cluster of `count` nodes; `changes` apply to n3."""
    await alone.leader()
    tab = await visit(alone.url("n1"))

    async def say(count: int, changes: dict[str, Any] | None = None, **cluster: Any) -> list[str]:
        return await tab.evaluate(SAY, [status(count, changes, **cluster), []])

    say.tab = tab
    return say


async def test_verdict_shows_fault_tolerance_and_current_problems(say) -> None:
    assert await say(1) == ["The only node is healthy; if it fails, the log is unavailable."]
    assert await say(2) == ["Both nodes are healthy; any failure causes an outage."]
    assert await say(3) == ["All three nodes are healthy; one can fail without an outage."]
    assert await say(5) == ["All five nodes are healthy; two can fail without an outage."]
    joining = {"role": "learner", "becomes_voter": True}
    assert (await say(3, joining))[1:] == ["joining"]
    assert len(await say(4, joining)) == 1
    silent = {"connected": False, "last_seen_ms": 61_000}
    assert await say(3, silent) == [
        "n3 is down; the cluster works, and cannot tolerate another failure.",
        "node_down",
    ]
    assert (await say(5, silent))[
        0
    ] == "n5 is down; the cluster works, and can tolerate one more failure."
    filling = {"disk_free_bytes": 2 << 30, "disk_full_in_ms": 7_300_000}
    assert await say(3, filling) == [
        "The cluster needs attention.",
        "disk_soon",
    ]
    short = {"disk_free_bytes": 2 << 20, "disk_is_short": True, "refuses_appends": True}
    assert await say(3, short, leader="n3") == [
        "Low disk space: appends are refused; reads still work.",
        "appends_refused",
    ]
    assert await say(3, leader=None) == [
        "No leader: appends wait; only local reads work, and they may be stale.",
        "no_leader",
    ]


async def test_verdict_includes_what_only_another_node_knows(say) -> None:
    expiring = [CertificateValidity("tls_cert", True, 1000)]
    other = status(3, {"connected": False}, node="n2", certificates=expiring)
    shown = await say.tab.evaluate(SAY, [status(3), [["n2", {"cluster": other}]]])
    assert shown[1:] == ["certificate"]


async def test_notes_include_another_nodes_load(say) -> None:
    slots = SlotUsage(9, 10, {"prices": 9})
    other = status(3, node="n2", overload=Overload(5, 0, 0, {}), polls=slots, connections=slots)
    notes = SAY.replace("findings", "notes")
    shown = await say.tab.evaluate(notes, [status(3), [["n2", {"cluster": other}]]])
    assert shown[1:] == ["overload", "polls_used", "connections_used"]


async def test_repeated_node_reports_are_one_event(say) -> None:
    """Two nodes report n3 as silent once a minute, then as recovered; then this repeats."""

    def line(minute: int, event: str, **facts: Any) -> dict[str, Any]:
        return {"at": minute * 60_000, "level": "warning", "event": event, "facts": facts}

    facts = {"node": "n3", "runbook": "docs/runbooks/peer-down.md"}
    lines = [line(n, "a node is unreachable", **facts, for_s=60 * n) for n in (0, 1, 2)]
    lines += [line(3, "over: a node is unreachable", **facts), line(4, "elected")]
    lines += [line(5, "a node is unreachable", **facts, for_s=0)]
    shown = await say.tab.evaluate(MERGED, [["n1", {"events": lines}], ["n2", {"events": lines}]])
    told = [(each["event"], each["nodes"]) for each in shown]
    assert told == [
        ("a node is unreachable", ["n1", "n2"]),
        ("elected", ["n2"]),
        ("elected", ["n1"]),
        ("over: a node is unreachable", ["n1", "n2"]),
        ("a node is unreachable", ["n1", "n2"]),
    ]
    assert (shown[-1]["at"], shown[-1]["facts"]["for_s"]) == (0, 120)


async def test_events_have_readable_titles(say) -> None:
    titles = {
        "needs attention: slow_disk": "Needs attention: slow disk",
        "over: needs attention: slow_disk": "Resolved: slow disk",
        "over: a node is unreachable": "Resolved: a node is unreachable",
        "became leader": "Became leader",
    }
    assert await say.tab.evaluate(TITLES, [*titles]) == [*titles.values()]


async def test_a_verdict_names_a_fence_and_another_cluster(say) -> None:
    assert await say(3, leader=None, cluster_id="old", fenced_by="new") == [
        "n1 is fenced: another cluster has replaced this one.",
        "fenced",
    ]
    assert await say(3, other_clusters={"n4": "old"}) == [
        "The cluster needs attention.",
        "other_cluster",
    ]


async def test_a_verdict_knows_that_a_learner_has_no_vote(say) -> None:
    assert await say(2, {"role": "learner", "connected": False}) == [
        "The cluster needs attention.",
        "node_down",
    ]
