"""If a cluster requires tokens, the web UI asks for one,
and keeps it only while its tab is open."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest_asyncio

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, healthy_verdict
from support.processes import http
from support.replaced import ROOT, replaced

pytestmark = ONE_LOOP

ON_A_STREAM = ["Append a record", "Alter", "Trim", "Delete", "Drop", "Create an index"]


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(tmp_path: Path) -> AsyncIterator[ProcessCluster]:
    """Running nodes that have a root token."""
    secret = tmp_path / "root"
    secret.write_text(f"{ROOT}\n")
    secret.chmod(0o600)
    processes = ProcessCluster(tmp_path, settings=("--root-token-file", str(secret)))
    processes.start()
    for url in processes.urls:
        await _listens(url)
    yield processes
    processes.stop()


async def test_web_ui_prompts_for_a_token_creates_others_and_shows_admin_actions_only_to_admins(
    cluster: ProcessCluster, visit
) -> None:
    tab = await visit(cluster.url("n1"))
    for token, answer in (("wrong", "is unknown"), (ROOT, "All three nodes are healthy")):
        await tab.get_by_role("textbox", name="Token").fill(token)
        await tab.get_by_role("button", name="Sign in").click()
        await (
            healthy_verdict(tab, answer) if token == ROOT else tab.get_by_text(answer)
        ).wait_for()
    assert await tab.evaluate("Object.values(localStorage).length") == 0

    await tab.get_by_role("link", name="Tokens").click()
    await tab.get_by_role("button", name="Create a token").click()
    dialog = tab.get_by_role("dialog")
    await dialog.get_by_label("Name").first.fill("ann")
    await dialog.get_by_role("button", name="Create").click()
    ann = await dialog.locator("pre").inner_text()
    await dialog.get_by_role("button", name="Close").click()

    other = await visit(f"{cluster.url('n2')}/#/streams")
    await other.get_by_role("textbox", name="Token").fill(ann)
    await other.get_by_role("button", name="Sign in").click()
    await other.get_by_text("No streams yet").wait_for()
    assert await other.get_by_role("button", name="Create a stream").count() == 0

    async with AsyncClient(cluster.urls, token=ROOT) as log:
        await log.create_stream("orders")
        await log.create_index("orders", "by-user", "value:/user")
    for view, shown, actions in (
        ("", "Busiest streams", ["Add a node"]),
        ("streams/orders?show=indexes", "Coverage", ON_A_STREAM),
        ("tokens", "Permission denied", ["Create a token"]),
    ):
        await tab.goto(f"{cluster.url('n1')}/#/{view}")
        await other.goto(f"{cluster.url('n2')}/#/{view}")
        await other.get_by_text(shown).wait_for()
        for action in actions:
            await tab.get_by_role("button", name=action, exact=True).wait_for()
            assert await other.get_by_role("button", name=action, exact=True).count() == 0, action

    await tab.get_by_role("button", name="Revoke").click()
    await dialog.get_by_role("button", name="Revoke").click()
    await other.get_by_text("This cluster requires a token").wait_for()


async def test_fenced_node_shows_its_state_and_asks_for_the_root_token(
    tmp_path: Path, visit
) -> None:
    async with replaced(tmp_path) as sites:
        await sites.fence()
        tab = await visit(sites.cluster.url("n1"))
        await tab.get_by_role("heading", name="This node is fenced").wait_for()
        await tab.evaluate("(token) => sessionStorage.setItem('cute-token', token)", sites.token)
        await tab.reload()
        await tab.get_by_role("heading", name="This node is fenced").wait_for()
        await tab.get_by_role("textbox", name="Token").fill(ROOT)
        await tab.get_by_role("button", name="Sign in").click()
        await tab.get_by_text("n1 is fenced: another cluster has replaced this one.").wait_for()


async def _listens(url: str) -> None:
    while True:
        try:
            await http("GET", f"{url}/livez")
            return
        except aiohttp.ClientConnectionError:
            await asyncio.sleep(0.1)
