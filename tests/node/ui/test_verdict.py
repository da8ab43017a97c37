"""The web UI's verdict on a cluster's health."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import pytest_asyncio

from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP

pytestmark = ONE_LOOP

SAY = """async (state) => {
  const { verdict } = await import("/page/verdict.js");
  const { title, detail, troubles } = verdict(state);
  return [title, detail, ...troubles.map((each) => each.title)].filter(Boolean);
}"""

ADVICE = """async (cluster) => {
  const { verdict } = await import("/page/verdict.js");
  return verdict({ cluster }).troubles.map((each) => each.advice);
}"""

MERGED = """async (members) => {
  const { merged } = await import("/page/views/events.js");
  return merged(new Map(members));
}"""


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
        fine = {"role": "voter", "connected": True, "raft": "10.0.0.3:9101", "version": "1.2"}
        nodes = [{"id": f"n{number}", **fine} for number in range(1, count + 1)]
        nodes[-1] |= changes or {}
        state = {"node": "n1", "leader": "n1", "nodes": nodes, "waits_for": {}} | cluster
        return await tab.evaluate(SAY, {"cluster": state})

    say.tab = tab
    return say


async def test_verdict_shows_fault_tolerance_and_current_problems(say) -> None:
    assert await say(1) == ["The only node is healthy; if it fails, the log is unavailable."]
    assert await say(2) == ["Both nodes are healthy; any failure causes an outage."]
    assert await say(3) == ["All three nodes are healthy; one can fail without an outage."]
    assert await say(5) == ["All five nodes are healthy; two can fail without an outage."]
    joining = {"role": "learner", "becomes_voter": True}
    assert (await say(3, joining))[1:] == ["n3 has no vote yet."]
    assert len(await say(4, joining)) == 1
    silent = {"connected": False, "last_seen_ms": 61_000}
    assert await say(3, silent) == [
        "n3 is down; the cluster works, and cannot tolerate another failure.",
        "No contact with n3 for 1 minute.",
    ]
    assert (await say(5, silent))[
        0
    ] == "n5 is down; the cluster works, and can tolerate one more failure."
    filling = {"disk_free_bytes": 2 << 30, "disk_full_in_ms": 7_300_000}
    assert await say(3, filling) == [
        "The cluster works, but needs attention.",
        "The disk of n3 has 2 GiB left, and will be full in 2 hours.",
    ]
    assert await say(3, {"disk_free_bytes": 2 << 20, "disk_is_short": True}, leader="n3") == [
        "Low disk space: appends are refused; reads still work.",
        "The disk of n3 has 2 MiB left.",
    ]
    assert (await say(3, {"clock_offset_ms": -5_000}))[1] == (
        "The clock of n3 is 5 seconds behind."
    )
    assert (await say(3, {"version": "1.3"}))[1] == "Versions differ: 1.2 and 1.3."
    assert await say(3, leader=None, waits_for={"n2": "does not answer"}) == [
        "No leader: appends wait; reads still work.",
        "Required nodes are missing: n2 does not answer. Start it again.",
    ]
    limits = [{"detail": "850 of 1,000 tokens: revoke some: `cute token revoke NAME`"}]
    assert (await say(3, limits=limits))[1] == "850 of 1,000 tokens."
    cluster = {"node": "n1", "leader": "n1", "nodes": [], "limits": limits}
    assert await say.tab.evaluate(ADVICE, cluster) == ["Revoke some: `cute token revoke NAME`."]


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


async def test_a_verdict_names_a_fence_and_another_cluster(say) -> None:
    assert await say(3, leader=None, cluster_id="old", fenced_by="new") == [
        "n1 is fenced: another cluster has replaced this one.",
        "It belongs to old, and serves no requests. Clients should use new.",
    ]
    assert await say(3, other_clusters={"n4": "old"}) == [
        "The cluster works, but needs attention.",
        "n4 runs as a node of another cluster.",
    ]


async def test_a_verdict_knows_that_a_learner_has_no_vote(say) -> None:
    assert await say(2, {"role": "learner", "connected": False}) == [
        "The cluster works, but needs attention.",
        "No contact with n2.",
    ]
    voter = {"id": "n1", "role": "voter", "connected": False}
    nodes = [voter, {"id": "n2", "role": "learner"}]
    assert "No voter is reachable." in await say(2, node="n2", leader=None, nodes=nodes)
