"""Every view of the web UI, with every kind of stream."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP
from support.dead_letters import fail_jobs, states
from support.every_kind import GROUPS, fill

pytestmark = ONE_LOOP

ROOT = "a-root-token-of-this-test"
LINKS = "[...document.querySelectorAll('a[href^=\"#/\"]')].map((each) => each.hash)"

ONE = re.compile(
    "#/groups/group-|#/streams/[^/?]+(/|.follow=)|#/streams/(?!indexed)[^/?]+.show=(groups|indexes)"
)
"""Matches the views that only repeat another view's elements."""
OPEN = "document.querySelectorAll('details').forEach((each) => { each.open = true; })"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[str, str]]:
    """The URL of a single node with every kind of stream, and a token that may read `jobs*`."""
    folder = tmp_path_factory.mktemp("views")
    secret = folder / "root"
    secret.write_text(f"{ROOT}\n")
    secret.chmod(0o600)
    alone = ProcessCluster(folder, 1, settings=("--root-token-file", str(secret)))
    alone.variables = {"CUTE_TOKEN": ROOT}
    alone.start()
    await alone.leader()
    yield alone.url("n1"), await fill(alone.url("n1"), ROOT)
    alone.stop()


@pytest.fixture
def url(node: tuple[str, str]) -> str:
    return node[0]


async def signed_in(visit, url: str, token: str = ROOT) -> Any:
    tab = await visit(url)
    await tab.get_by_role("textbox", name="Token").fill(token)
    await tab.get_by_role("button", name="Sign in").click()
    await tab.get_by_role("button", name="Sign out").wait_for()
    return tab


async def is_whole(tab: Any) -> None:
    """Wait until the view has finished loading, and check that it shows no failure."""
    await tab.wait_for_selector("body:not(:has(.loading, [aria-busy=true]))")
    assert await tab.locator(".failure").all_inner_texts() == [], tab.url


async def test_every_view_shows_every_kind_of_stream(url: str, visit) -> None:
    tab = await signed_in(visit, url)
    wanted, seen = ["#/"], set[str]()
    while wanted:
        place = wanted.pop()
        seen.add(place)
        await tab.evaluate("(place) => location.assign(place)", place)
        await is_whole(tab)
        await tab.evaluate(OPEN)
        buttons = [] if "?" in place else await tab.locator(".heading button").all()
        for button in buttons:
            await button.click()
            await is_whole(tab)
            await tab.get_by_role("dialog").get_by_role("button", name="Cancel").click()
        found = dict.fromkeys(await tab.evaluate(LINKS))
        wanted += [
            each for each in found if not (ONE.match(each) or each in seen or each in wanted)
        ]
    assert len(seen) > 35


async def test_count_of_a_compacted_stream_is_an_upper_bound(url: str, visit) -> None:
    tab = await signed_in(visit, f"{url}/#/streams")
    row = tab.get_by_role("row").filter(has=tab.get_by_role("link", name="compacted", exact=True))
    await row.get_by_text("at most 3").wait_for()
    assert await tab.get_by_role("cell").filter(has_text="at most").count() == 1
    await row.get_by_role("link", name="compacted", exact=True).click()
    await tab.locator(".strip").get_by_text("at most 3").wait_for()


async def test_event_gives_its_reason_once(url: str, visit) -> None:
    tab = await signed_in(visit, url)
    facts = {"waits_for": {"n2": "refuses this node"}, "reason": "n2 refuses this node"}
    text = await tab.evaluate(
        """async (line) => {
          const main = document.querySelector("script[type=module][src]").src;
          const { Lines } = await import(new URL("views/events.js", main));
          const { html, render } = await import(new URL("vendor/preact.js", main));
          const box = document.createElement("div");
          render(html`<${Lines} lines=${[line]} />`, box);
          return box.textContent;
        }""",
        {"at": 0, "nodes": ["n1"], "level": "warning", "event": "no leader", "facts": facts},
    )
    assert text.count("refuses this node") == 1


async def test_list_is_filtered_by_the_node(url: str, visit) -> None:
    tab = await signed_in(visit, f"{url}/#/tokens")
    requested: list[str] = []
    tab.on("request", lambda request: requested.append(request.url))
    await tab.goto(f"{url}/#/groups")
    await tab.get_by_text(f"Showing 100 of {GROUPS + 2}.").wait_for()
    await tab.get_by_role("searchbox").fill("group-149")
    await tab.get_by_text("Showing 100").wait_for(state="detached")
    assert await tab.locator("tbody th").all_inner_texts() == ["group-149"]
    await tab.get_by_role("searchbox").fill("g" * 1_001)  # more than a node accepts
    await tab.get_by_text("No name matches.").wait_for()
    assert f"{url}/v1/groups" not in requested


async def test_long_list_indicates_more_items(url: str, visit) -> None:
    tab = await signed_in(visit, f"{url}/#/groups")
    await tab.get_by_text(f"Showing 100 of {GROUPS + 2}.").wait_for()
    assert await tab.locator("tbody tr").count() == 100
    await tab.get_by_role("button", name=f"Show {GROUPS - 98} more").click()
    await tab.locator("tbody tr").nth(GROUPS + 1).wait_for()
    await tab.get_by_role("searchbox").fill("group-149")
    await tab.get_by_role("link", name="group-149").click()
    await tab.get_by_role("heading", name="group-149").wait_for()


async def test_dead_letters_can_be_resent(url: str, visit) -> None:
    tab = await signed_in(visit, f"{url}/#/groups/mailers")
    await tab.get_by_role("cell", name="workers").wait_for()
    job = tab.get_by_role("row", name="worker-1").first
    assert await job.get_by_role("link").inner_text() == "2"
    await tab.goto(f"{url}/#/streams/jobs.dead/1")
    for said in ("Resent: jobs, offset 8.", "Already resent: jobs, offset 8."):
        await tab.get_by_role("button", name="Resend").click()
        dialog = tab.get_by_role("dialog")
        await dialog.get_by_text("This dead letter stays").wait_for()
        await dialog.get_by_role("button", name="Resend").click()
        await tab.get_by_text(said).wait_for()


async def test_restricted_token_is_shown_the_missing_permission(
    node: tuple[str, str], visit
) -> None:
    url, reader = node
    tab = await signed_in(visit, f"{url}/#/streams", reader)
    await tab.get_by_role("link", name="jobs.dead").wait_for()
    assert await tab.locator("tbody tr").count() == 2
    for place, said in (
        ("tokens", "Permission denied"),
        ("events", "Only admins see"),
        ("streams/indexed", "There is no such stream"),
        ("streams/jobs/0", "mail 0"),
        ("groups/mailers", "In progress in jobs"),
    ):
        await tab.evaluate("(place) => location.assign(place)", f"#/{place}")
        await tab.get_by_text(said).first.wait_for()


async def test_write_token_appends_a_record(url: str, visit) -> None:
    async with AsyncClient(url, token=ROOT) as log:
        token = await log.create_token("writer", "write", streams=["compacted"], groups=[])
        tab = await signed_in(visit, f"{url}/#/streams/compacted", token)
        await tab.get_by_role("button", name="Append a record").click()
        await tab.get_by_text("that your token may not read are not listed").wait_for()
        await tab.get_by_role("textbox", name="Key").fill("b")
        await tab.get_by_role("button", name="Append", exact=True).click()
        await tab.get_by_text("Appended to compacted").wait_for()
        assert (await log.get("compacted", "b")).value == b""  # not a tombstone


async def test_forged_letter_does_not_stop_the_resend_of_the_others(
    node: tuple[str, str], visit
) -> None:
    url, _ = node
    async with AsyncClient(url, token=ROOT) as log:
        await log.create_token("forger", "write", streams="team-failed", groups=[])
        await log.produce(
            "team-failed", Record("forged", None, {"cute-stream": "team-jobs"}), create=True
        )
        await fail_jobs(log, "real", stream="team-jobs", dead="team-failed")
        tab = await signed_in(visit, f"{url}/#/streams/team-failed")
        await tab.get_by_role("button", name="Resend these 2").click()
        dialog = tab.get_by_role("dialog")
        await dialog.get_by_role("button", name="Resend").click()
        await dialog.get_by_text("may be forged").wait_for()
        assert [record.value for record in await log.read("team-jobs")] == [b"real"] * 2
        await log.delete_group("g")
        await log.delete_stream("team-failed")
        await log.delete_stream("team-jobs")


async def test_failed_job_is_found_read_and_resent_and_the_count_falls(
    node: tuple[str, str], visit
) -> None:
    url, read_token = node
    async with AsyncClient(url, token=ROOT) as log:
        errors = ("<b>address</b>", "server", "server", "luck " * 60)
        await fail_jobs(log, *errors, stream="jobs-mail", dead="jobs-failed")
        tab = await signed_in(visit, f"{url}/#/groups/g")
        await tab.get_by_role("link", name="4 in jobs-failed").click()
        letters, dialog = (
            tab.get_by_role("region", name="Open dead letters"),
            tab.get_by_role("dialog"),
        )
        row = letters.get_by_role("row", name="no <b>address</b>")
        await row.get_by_role("button", name="Resend").click()
        await dialog.get_by_role("button", name="Resend").click()
        await letters.get_by_role("heading", name="3 open dead letters").wait_for()
        await letters.get_by_role("searchbox").fill("server")
        await letters.get_by_role("button", name="Resend these 2").click()
        await dialog.get_by_role("button", name="Resend").click()
        await letters.get_by_role("heading", name="1 open dead letter").wait_for()

        reader = await signed_in(visit, f"{url}/#/streams/jobs-failed", read_token)
        await reader.get_by_role("cell", name="no luck").wait_for()
        await reader.locator("summary", has_text="luck").click()
        await reader.get_by_text("This dead letter is open.").wait_for()
        assert await reader.get_by_role("button", name=re.compile("Resend|Dismiss")).count() == 0

        await letters.get_by_role("searchbox").fill("")
        await (
            letters.get_by_role("row", name="no luck").get_by_role("button", name="Dismiss").click()
        )
        await dialog.get_by_role("button", name="Dismiss").click()
        await letters.wait_for(state="detached")
        assert [*(await states(log, "jobs-failed")).values()] == [*["resent"] * 3, "dismissed"]
        assert (await log.stream("jobs-mail")).high_watermark == 7
        await log.delete_group("g")
