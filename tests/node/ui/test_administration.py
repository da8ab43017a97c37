"""Every administrative action in the web UI, and the accuracy of its confirmation text."""

from __future__ import annotations

import re

from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, healthy_verdict
from support.processes import http

pytestmark = ONE_LOOP


async def test_stream_lifecycle_in_the_web_ui(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    url = shared_cluster.url("n1")
    tab = await visit(f"{url}/#/streams")
    await tab.get_by_role("button", name="Create a stream").click()
    dialog = tab.get_by_role("dialog")
    await dialog.get_by_label("Name").fill("orders")
    await dialog.get_by_label("Keep for").fill("7d")
    await dialog.get_by_role("button", name="Create").click()
    await tab.get_by_role("heading", name="orders").wait_for()
    await tab.get_by_text("7 days").wait_for()

    async with AsyncClient(url) as log:
        await log.produce("orders", [str(number) for number in range(100)])
        await log.commit_offset("billing", "orders", 30)

    await tab.get_by_role("button", name="Alter").click()
    await dialog.get_by_label("retention.records").fill("5000")
    await dialog.get_by_text("no limit → 5000").wait_for()
    await dialog.get_by_role("button", name="Alter").click()
    await tab.get_by_text("7 days, 5,000 records").wait_for()

    await tab.locator(".strip", has_text="100").wait_for()
    await tab.get_by_role("button", name="Trim").click()
    await dialog.get_by_role("spinbutton").fill("40")
    await dialog.get_by_text("40 records will be deleted").wait_for()
    await dialog.get_by_text("60 records remain").wait_for()
    await dialog.get_by_text("billing has not read 10 of them").wait_for()
    await dialog.get_by_role("button", name="Remove 40 records").click()
    await tab.get_by_text("orders now starts at offset 40").wait_for()
    assert (await http("GET", f"{url}/v1/streams/orders"))[1]["log_start_offset"] == 40

    await tab.get_by_role("link", name="Indexes").last.click()
    await tab.get_by_role("button", name="Create an index").click()
    await dialog.get_by_label(re.compile("^Name")).fill("all")
    await dialog.get_by_label(re.compile("^On")).fill("value:")
    await dialog.get_by_role("button", name="Create").click()
    await tab.get_by_role("button", name="Drop").click()
    await dialog.get_by_role("button", name="Drop").click()
    await tab.get_by_text("No index on this stream").wait_for()

    await tab.get_by_role("button", name="Delete").click()
    await dialog.get_by_text("60 records will be deleted").wait_for()
    confirm = dialog.get_by_role("button", name="Delete")
    assert await confirm.is_disabled()
    await dialog.get_by_label("Type its name").fill("orders")
    await confirm.click()
    await tab.get_by_text("No streams yet").wait_for()


async def test_topic_actions_cover_all_partitions(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    url = shared_cluster.url("n1")
    admin = AIOKafkaAdminClient(bootstrap_servers=url.removeprefix("http://"))
    await admin.start()
    await admin.create_topics([NewTopic("clicks", 3, 1)])
    await admin.close()
    async with AsyncClient(url) as log:
        for count, name in enumerate(["clicks@0", "clicks@1", "clicks@2"], 1):
            await log.produce(name, [Record("x", key=f"k{count}")] * count)
        await log.commit_offset("billing", "clicks@2", 1)
    tab = await visit(f"{url}/#/streams/clicks@0?by=key&q=k3")
    note = tab.get_by_role("note")
    await note.get_by_text("partition 0 of 3, which have 6 records in total").wait_for()
    await tab.get_by_text("No retained record in clicks@0 matches. The other partitions").wait_for()
    await note.get_by_role("link", name="clicks@2").click()
    await tab.locator(".offset").nth(2).wait_for()
    dialog = tab.get_by_role("dialog")
    await tab.get_by_role("button", name="Delete").click()
    await dialog.get_by_text("6 records will be deleted with all 3 partitions").wait_for()
    await dialog.get_by_text("billing has not read 2 of them").wait_for()
    await dialog.get_by_label("Type its name").fill("clicks")
    await dialog.get_by_role("button", name="Delete").click()
    await tab.get_by_text("No streams yet").wait_for()


async def test_deletion_renews_its_ticket_and_its_copy_changes_nothing(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    url = shared_cluster.url("n1")
    stream_url = f"{url}/v1/streams/reused"
    _, created, _ = await http("PUT", stream_url)
    await http("POST", f"{stream_url}/records", json={"records": [{"value": "a"}]})
    sent: list[dict[str, str]] = []

    async def remove_first_ticket(route) -> None:
        headers = route.request.headers
        if route.request.method == "DELETE":
            if not sent:
                headers["cute-attempt"] = " ".join(headers["cute-attempt"].split()[:2])
            sent.append(headers)
        await route.continue_(headers=headers)

    tab = await visit(f"{url}/#/streams/reused")
    await tab.route(stream_url, remove_first_ticket)
    dialog = tab.get_by_role("dialog")
    await tab.get_by_role("button", name="Delete").click()
    await dialog.get_by_label("Type its name").fill("reused")
    await dialog.get_by_role("button", name="Delete").click()
    await tab.get_by_text("reused was deleted").wait_for()
    assert len(sent) > 1
    assert sent[-1]["cute-if-stream-id"] == created["id"]

    assert (await http("PUT", stream_url))[0] == 201
    await http("DELETE", stream_url, headers={"Cute-Attempt": sent[-1]["cute-attempt"]})
    assert (await http("DELETE", stream_url))[0] == 204


async def test_node_lifecycle_in_the_web_ui(cluster: ProcessCluster, visit) -> None:
    leader = await cluster.leader()
    successor = next(name for name in cluster.initial_members if name != leader)
    tab = await visit(cluster.url(successor), starting=[cluster.url("n4")])
    dialog = tab.get_by_role("dialog")

    await tab.get_by_role("button", name=f"Manage {successor}").click()
    await dialog.get_by_role("button", name="Make leader").click()
    await dialog.get_by_text(f"{leader} transfers leadership to {successor}").wait_for()
    await dialog.get_by_role("button", name="Make leader").click()
    await tab.wait_for_selector(f".leader[data-node={successor}]")

    await tab.get_by_role("button", name=f"Manage {successor}").click()
    await dialog.get_by_role("button", name="Drain").click()
    await dialog.get_by_text(
        f"{successor} transfers leadership, and will not become the leader"
    ).wait_for()
    await dialog.get_by_role("button", name="Drain").click()
    await tab.wait_for_selector(f".leader:not([data-node={successor}])")
    await tab.get_by_text("Follower, drained").wait_for()
    await tab.get_by_role("button", name=f"Manage {successor}").click()
    await dialog.get_by_role("button", name="Undrain").click()
    await dialog.get_by_text("The current leader does not change").wait_for()
    await dialog.get_by_role("button", name="Undrain").click()
    await tab.get_by_text("Follower, drained").wait_for(state="hidden")

    cluster.start("n4")
    await tab.get_by_role("button", name="Add a node").click()
    await dialog.get_by_label("Raft address").fill(f"127.0.0.1:{cluster.raft['n4']}")
    await dialog.get_by_text("4 nodes vote, and one can fail without an outage").wait_for()
    await dialog.get_by_role("button", name="Add").click()
    await tab.get_by_text("n4 joined the cluster").wait_for()
    await healthy_verdict(
        tab, "All four nodes are healthy; one can fail without an outage.", 4
    ).wait_for()

    await tab.get_by_role("button", name="Manage n4").click()
    await dialog.get_by_role("button", name="Remove").click()
    await dialog.get_by_text("Then 3 nodes vote, and one can fail without an outage.").wait_for()
    await dialog.get_by_role("button", name="Remove").click()
    await healthy_verdict(
        tab, "All three nodes are healthy; one can fail without an outage."
    ).wait_for()
