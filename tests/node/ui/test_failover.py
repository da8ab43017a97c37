"""The web UI shows a failover live, even if it was loaded from the node that died."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import time

import pytest

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, wait_for_addresses
from support.extent import beyond_sample
from support.load import Load
from support.processes import http
from support.waiting import DEADLINE_S

pytestmark = ONE_LOOP

SHOWN_S = 30.0


@pytest.mark.parametrize(
    ("came_from", "fault"),
    [
        ("the leader", signal.SIGKILL),
        beyond_sample("a follower", signal.SIGKILL),
        ("the leader", signal.SIGSTOP),
    ],
)
async def test_new_leader_is_shown_immediately_after_failover(
    cluster: ProcessCluster, visit, came_from: str, fault: signal.Signals
) -> None:
    leader = await cluster.leader()
    living = [name for name in cluster.initial_members if name != leader]
    await http("PUT", f"{cluster.url(leader)}/v1/streams/s", json={})
    load = Load([cluster.url(name) for name in cluster.initial_members], "s")
    running = asyncio.create_task(load.run())
    try:
        tab = await visit(cluster.url(leader if came_from == "the leader" else living[0]))
        await tab.wait_for_selector(f".leader[data-node={leader}]")
        await tab.evaluate("window.isSame = true")
        await load.goes_on()

        cluster.signal(fault, leader)
        elected = asyncio.create_task(_elected(cluster, leader, living))
        await tab.wait_for_selector(f".leader:not([data-node={leader}])")
        shown = time.monotonic()
        successor, known = await elected
        assert await tab.get_attribute(".leader", "data-node") == successor
        assert shown - known < SHOWN_S
        assert await tab.evaluate("window.isSame"), "it was loaded anew"

        await tab.get_by_text(f"{leader} is down; the cluster works").wait_for()
        if came_from == "the leader":
            await tab.get_by_text("does not respond. Now using").wait_for()
        await load.goes_on()

        await tab.get_by_role("link", name="All events").click()
        await tab.get_by_text("n1 voter, n2 voter, n3 voter").first.wait_for()
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


async def test_page_shows_each_nodes_reads_and_no_old_rates_without_a_majority(
    cluster: ProcessCluster, visit
) -> None:
    leader = await cluster.leader()
    reader, other = (name for name in cluster.initial_members if name != leader)
    await http("PUT", f"{cluster.url(leader)}/v1/streams/s", json={})
    tab = await visit(cluster.url(reader))

    def reads_of(node: str):
        return tab.locator(f"[data-node={node}] dt:text-is('Reads') + dd")

    async with asyncio.timeout(DEADLINE_S):
        while not re.search("[1-9]", await reads_of(reader).inner_text()):
            await http("GET", f"{cluster.url(reader)}/v1/streams/s/records")
            await asyncio.sleep(0.1)
    await reads_of(leader).get_by_text("0/s", exact=True).wait_for()

    cluster.signal(signal.SIGSTOP, leader, other)
    await reads_of(leader).get_by_text("\N{EN DASH}").wait_for()
    await tab.get_by_text("appended \N{EN DASH}").wait_for()
    await reads_of(reader).get_by_text("0/s", exact=True).wait_for()
    # Requests for the frozen members have timed out by now, which must not discredit this node.
    streams = await tab.evaluate("import('./page/api.js').then((api) => api.get('v1/streams'))")
    assert [stream["name"] for stream in streams["streams"]] == ["s"]
    await tab.get_by_text("It may be stale.").wait_for()
    assert (
        await tab.evaluate("import('./page/format.js').then((format) => format.about(0))")
        == "under 1 s"
    )


async def test_page_uses_a_restarted_node_once_that_knows_its_origin(
    cluster: ProcessCluster, visit
) -> None:
    await cluster.leader()
    tab = await visit(cluster.url("n1"), starting=[cluster.url("n3")])
    await tab.wait_for_selector(".leader")

    cluster.kill("n2", "n3")
    cluster.signal(signal.SIGSTOP, "n1")
    async with tab.expect_console_message(lambda message: "CORS" in message.text):
        cluster.start("n3")

    cluster.signal(signal.SIGCONT, "n1")
    await cluster.leader()
    cluster.kill("n1")
    await tab.get_by_text("does not respond. Now using n3").wait_for()


async def test_writes_avoid_the_dead_node_that_served_the_page(
    cluster: ProcessCluster, visit
) -> None:
    leader = await cluster.leader()
    home = next(name for name in cluster.initial_members if name != leader)
    await http("PUT", f"{cluster.url(leader)}/v1/streams/s", json={})
    tab = await visit(f"{cluster.url(home)}/#/streams/s")
    await tab.get_by_role("button", name="Append a record").wait_for()
    cluster.kill(home)
    await tab.get_by_text("does not respond. Now using").wait_for()
    # Each write is sent at a moment when a read would try the dead node again.
    script = """async () => {
      const { send } = await import("./page/api.js");
      const now = performance.now.bind(performance);
      let skippedMs = 0;
      performance.now = () => now() + skippedMs;
      const later = (...request) => ((skippedMs += 6000), send(...request));
      const records = [{ value: "a" }];
      await later("POST", "v1/streams/s/records", { records }, { isAppend: true });
      return later("POST", "v1/streams/s/trim", { before: 1 });
    }"""
    assert await tab.evaluate(script) == {"log_start_offset": 1}


@pytest.mark.beyond_sample
async def test_page_uses_only_the_nodes_known_at_its_load(cluster: ProcessCluster, visit) -> None:
    await cluster.leader()
    tab = await visit(cluster.url("n1"), starting=[cluster.url("n4")])
    cluster.start("n4")
    async with AsyncClient(cluster.url("n1"), timeout=DEADLINE_S) as log:
        await log.add_member("n4", f"127.0.0.1:{cluster.raft['n4']}")
    await asyncio.to_thread(wait_for_addresses, cluster)

    async with tab.expect_console_message(lambda message: "Security Policy" in message.text):
        cluster.kill("n4")
    await tab.get_by_text("n4 is down").first.wait_for()


async def _elected(cluster: ProcessCluster, dead: str, living: list[str]) -> tuple[str, float]:
    """Return the new leader, and the time when a node first reported it."""
    while True:
        for name in living:
            _, status, _ = await http("GET", f"{cluster.url(name)}/v1/cluster")
            if status["leader"] not in (None, dead):
                return status["leader"], time.monotonic()
        await asyncio.sleep(0.02)
