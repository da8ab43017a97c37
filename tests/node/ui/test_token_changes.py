"""Nothing that one token has loaded is shown to the next user of the tab."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest_asyncio

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, shows
from support.processes import http
from support.replaced import ROOT

pytestmark = ONE_LOOP

AS_ROOT = {"Authorization": f"Bearer {ROOT}"}
NO_EVENTS = "Only admins see the nodes' logs"
SECRET = "blue-secret"
WATCH_FOR_SECRET = """(secret) => {
  window.hasLeaked = false;
  const check = () => (window.hasLeaked ||= document.body.textContent.includes(secret));
  check();
  new MutationObserver(check).observe(document.body, { subtree: true, childList: true });
}"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def url(tmp_path_factory: Any) -> AsyncIterator[str]:
    """A node with a root token, and an event that names another team's stream."""
    folder = tmp_path_factory.mktemp("node")
    (folder / "root").write_text(f"{ROOT}\n")
    (folder / "root").chmod(0o600)
    nodes = ProcessCluster(folder, 1, ("--root-token-file", str(folder / "root")))
    nodes.start()
    try:
        async with AsyncClient(nodes.urls, token=ROOT) as log:
            await log.create_stream(SECRET)
            await log.create_stream("red-orders")
        records = f"{nodes.url('n1')}/v1/streams/{SECRET}-missing/records"
        await http("POST", records, json={"records": [{"value": "a"}]}, headers=AS_ROOT)
        yield nodes.url("n1")
    finally:
        nodes.kill(*nodes.processes)


@pytest_asyncio.fixture(loop_scope="module")
async def red(url: str) -> AsyncIterator[str]:
    async with AsyncClient(url, token=ROOT) as log:
        yield await log.create_token("red", "write", streams=["red-*"], groups=["red-*"])
    await http("DELETE", f"{url}/v1/tokens/red", headers=AS_ROOT)


async def sign_in(tab: Any, token: str) -> None:
    await tab.get_by_role("textbox", name="Token").fill(token)
    await tab.get_by_role("button", name="Sign in").click()
    await tab.get_by_role("textbox", name="Token").wait_for(state="detached")


async def sign_out(tab: Any) -> None:
    await tab.get_by_role("button", name="Sign out").click()
    await tab.get_by_role("heading", name="This cluster requires a token").wait_for()


async def test_each_token_sees_only_its_own_events(url: str, red: str, visit) -> None:
    tab = await visit(url)
    await sign_in(tab, ROOT)
    await tab.locator(".lines").get_by_text(SECRET).first.wait_for()
    await tab.get_by_role("link", name="Streams", exact=True).click()
    await tab.get_by_role("button", name="Create a stream").click()
    await tab.get_by_role("dialog").get_by_label("Name").fill(f"{SECRET}-new")
    await tab.get_by_role("button", name="Create", exact=True).click()
    await tab.get_by_text("was created").wait_for()
    await tab.get_by_role("link", name="Events").click()
    await sign_out(tab)

    await tab.evaluate(WATCH_FOR_SECRET, SECRET)
    await sign_in(tab, red)
    await tab.get_by_text(NO_EVENTS).wait_for()
    await tab.get_by_role("link", name="Cluster").click()
    await tab.get_by_role("link", name="red-orders").wait_for()
    await tab.get_by_text(NO_EVENTS).wait_for()
    assert not await tab.evaluate("window.hasLeaked")

    await sign_out(tab)
    await sign_in(tab, ROOT)
    await tab.locator(".lines").get_by_text(SECRET).first.wait_for()


async def test_late_response_does_not_reach_the_next_token(url: str, red: str, visit) -> None:
    tab = await visit(f"{url}/#/streams")
    await sign_in(tab, ROOT)
    held: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    await tab.route(f"**/{SECRET}-late", held.set_result, times=1)
    script = """(name) => {
      const create = (api) => api.send("PUT", `v1/streams/${name}`, {});
      window.outcome = import("./page/api.js").then(create).catch((error) => error);
    }"""
    await tab.evaluate(script, f"{SECRET}-late")
    route = await held
    await sign_out(tab)
    await sign_in(tab, red)
    await route.fulfill(json={"name": SECRET})
    assert await tab.evaluate("window.outcome.then(({ name }) => name)") == "AbortError"


async def test_restored_page_drops_what_an_earlier_token_loaded(url: str, red: str, visit) -> None:
    tab = await visit(f"{url}/#/events")
    await sign_in(tab, ROOT)
    await tab.get_by_text(SECRET).first.wait_for()
    restore = """(token) => {
      sessionStorage.setItem("cute-token", token);
      dispatchEvent(new PageTransitionEvent("pageshow", { persisted: true }));
    }"""
    await tab.evaluate(restore, red)
    await tab.get_by_text(NO_EVENTS).wait_for()


async def test_revoked_token_is_called_revoked(url: str, red: str, visit) -> None:
    tab = await visit(f"{url}/#/streams")
    await sign_in(tab, red)
    await tab.get_by_role("link", name="red-orders").wait_for()
    await http("DELETE", f"{url}/v1/tokens/red", headers=AS_ROOT)
    await tab.get_by_text("Your token was revoked or has expired.").wait_for()
    await tab.reload()
    await tab.get_by_text("That token is unknown, was revoked, or has expired.").wait_for()


async def test_token_for_some_streams_gets_only_the_typed_groups(url: str, visit) -> None:
    tab = await visit(f"{url}/#/tokens")
    await sign_in(tab, ROOT)
    dialog = tab.get_by_role("dialog")
    for name, streams, groups in ("all", "*", None), ("none", "a-*", None), ("own", "a-*", "b-*"):
        await tab.get_by_role("button", name="Create a token").click()
        await dialog.get_by_label("Name").first.fill(name)
        await dialog.get_by_role("textbox", name="Streams").fill(streams)
        if groups:
            await dialog.get_by_role("textbox", name="Groups").fill(groups)
        await dialog.get_by_role("button", name="Create").click()
        await dialog.get_by_role("button", name="Close").click()
    await shows(tab, "tbody .data", ["*", "*", "a-*", "", "a-*", "b-*"])
