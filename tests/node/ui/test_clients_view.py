"""The web UI lists the clients of all nodes, and names the nodes that it missed."""

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient, Refused
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP

pytestmark = ONE_LOOP

NAME = "<b>billing</b>"


async def test_clients_are_listed_as_text(cluster: ProcessCluster, visit) -> None:
    leader = await cluster.leader()
    follower, stopped = (node for node in cluster.initial_members if node != leader)
    async with AsyncClient(cluster.url(leader), application_name=NAME) as log:
        await log.create_stream("orders", {"max.message.bytes": 100})
        await log.produce("orders", "x")
        await log.read("orders")
        with pytest.raises(Refused):
            await log.produce("orders", "x" * 300)
    cluster.kill(stopped)
    tab = await visit(f"{cluster.url(follower)}/#/clients")
    row = tab.get_by_role("row").filter(has_text="record_too_large")
    assert (await row.inner_text()).split()[:5] == [
        "orders",
        "Write",
        "anonymous",
        NAME,
        "127.0.0.1",
    ]
    await tab.get_by_text(f"The clients of {stopped} are missing").wait_for()
    await tab.get_by_text(f"{leader} since").wait_for()

    # The fields of the request log, as the page of events shows them.
    fields = await tab.evaluate(
        """async () => {
          const main = document.querySelector("script[type=module][src]").src;
          const { said } = await import(new URL("views/events.js", main));
          return [said("duration_ms", 1993.5), said("untold", 7)];
        }"""
    )
    assert fields == [["duration", "1,994 ms"], ["suppressed lines", "7"]]
