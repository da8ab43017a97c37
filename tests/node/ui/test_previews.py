"""The dialogs say what they do to data, with the figures of `cute`'s dry runs."""

from __future__ import annotations

import json
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.common.partitioners import partition_of
from support.browser import ONE_LOOP, shows
from support.command import cute
from support.dead_letters import fail_jobs

pytestmark = ONE_LOOP

COMPACTED = {"cleanup.policy": "compact"}


async def opened(visit, address: str, button: str) -> tuple[Any, Any]:
    """Return a tab, and the dialog that a button has opened in it."""
    tab = await visit(address)
    await tab.get_by_role("button", name=button, exact=True).click()
    return tab, tab.get_by_role("dialog")


async def dry_run(url: str, line: str) -> dict[str, Any]:
    done = await cute("stream", *line.split(), "--dry-run", "--json", "--server", url)
    assert done.code == 0, done.stderr
    return json.loads(done.stdout)["streams"][0]["loss"]


async def append(tab: Any, key: str) -> None:
    dialog = tab.get_by_role("dialog")
    await dialog.get_by_role("textbox", name="Key").fill(key)
    await dialog.locator("textarea").fill("new")
    await dialog.get_by_role("button", name="Append").click()


@pytest.mark.parametrize("page", ["", "@0"])
async def test_key_chooses_its_partition_in_a_compacted_topic(url, log, visit, page: str) -> None:
    topic = f"prices{len(page)}"
    await log.create_stream(topic, COMPACTED, partitions=4)
    keys = [f"sku{number}" for number in range(50)]
    new, misplaced, deleted, *_ = (key for key in keys if partition_of(key.encode(), 4) == 1)
    tab, _ = await opened(visit, f"{url}/#/streams/{topic}{page}", "Append a record")
    await append(tab, new)
    await tab.get_by_text(f"Appended to {topic}@1 at offset 0.").wait_for()

    await log.alter_stream(topic, {"cleanup.policy": "delete"})
    await log.produce(f"{topic}@3", [Record("old", misplaced), Record(None, deleted)])
    await log.alter_stream(topic, COMPACTED)
    for offset, key in enumerate([misplaced, deleted], 2):
        await tab.get_by_role("button", name="Append a record").click()
        await append(tab, key)
        await tab.get_by_text(f"Appended to {topic}@3 at offset {offset}.").wait_for()


async def test_new_key_needs_a_partition_if_keys_cannot_be_routed(url, log, visit) -> None:
    await log.create_stream("manual", COMPACTED, partitions=2)
    await log.produce(f"manual@{1 - partition_of(b'old', 2)}", [Record("a", "old")])
    tab, dialog = await opened(visit, f"{url}/#/streams/manual", "Append a record")
    await append(tab, "fresh")
    await dialog.get_by_role("combobox").select_option("manual@1")
    await dialog.get_by_role("button", name="Append").click()
    await tab.get_by_text("Appended to manual@1").wait_for()


async def test_alteration_shows_the_loss_of_a_dry_run(url, log: AsyncClient, visit) -> None:
    await log.create_stream("stock", partitions=2)
    for name in "stock@0", "stock@1":
        first = await log.produce(name, [Record("x" * 99, f"k{n % 23}") for n in range(30)])
        await log.produce(name, [Record("x" * 99, f"k{n % 23}") for n in range(60)])
        await log.commit_offset("slow", name, 20)
    await log.commit_offset("view", "@sto*", first.index)
    tab, dialog = await opened(visit, f"{url}/#/streams/stock", "Alter")
    for setting, value in {
        "retention.records": "40",
        "retention.bytes": "4KiB",
        "retention.ms": "1ms",
        "cleanup.policy": "compact",
    }.items():
        loss = await dry_run(url, f"alter stock --config {setting}={value}")
        field = dialog.get_by_label(setting, exact=value != "compact")
        await (field.select_option if value == "compact" else field.fill)(value)
        about, unread = "up to" if loss["is_upper_bound"] else "about", loss["unread"]
        for text in (
            f"{about} {loss['records']} of 180 records will be deleted",
            f"slow has not read {about} {unread['slow']} of them",
            f"view reads the pattern sto*, and has not read {about} {unread['view']} of them",
        ):
            await dialog.get_by_text(text).wait_for()
        if at_risk := loss["at_risk"].get("slow"):
            await dialog.get_by_text(f"slow has {at_risk} unread records at risk").wait_for()
        if value != "compact":
            await field.fill("")
    await dialog.get_by_text("keeps only the newest record of each key").wait_for()
    await dialog.get_by_label("cleanup.policy").select_option("delete")
    await dialog.get_by_label("retention.ms", exact=True).fill("7d")
    await dialog.get_by_text("The new settings delete no records now.").wait_for()
    await dialog.get_by_label("delete.idle.ms").fill("1h")
    await dialog.get_by_text("The stream will be deleted, with its groups' offsets").wait_for()

    await tab.route("**/preview*", lambda route: route.abort())
    await dialog.get_by_label("retention.ms", exact=True).fill("8d")
    await dialog.get_by_text("may delete records for good. That could not be checked").wait_for()


async def test_time_or_size_without_a_unit_is_refused(url, log: AsyncClient, visit) -> None:
    tab, dialog = await opened(visit, f"{url}/#/streams", "Create a stream")
    await dialog.get_by_label("Name").fill("weekly")
    for label, unit in ("Keep for", "d"), ("Keep at most", "GiB"):
        await dialog.get_by_label(label).fill("7")
        await dialog.get_by_role("button", name="Create").click()
        await dialog.get_by_role("alert").get_by_text(f"{label}: expected a value").wait_for()
        assert await log.streams("weekly") == []
        await dialog.get_by_label(label).fill(f"7{unit}")
    await dialog.get_by_role("button", name="Create").click()
    await tab.get_by_role("button", name="Alter").click()
    for setting in "retention.ms", "delete.retention.ms":
        await dialog.get_by_label(setting, exact=True).fill("14")
        await dialog.get_by_label(setting, exact=True).press("Enter")
        await dialog.get_by_text(f"{setting}: expected a value such as 7d").wait_for()
        await dialog.get_by_label(setting, exact=True).fill("")
    config = (await log.stream("weekly")).config
    assert (config["retention.ms"], config["delete.retention.ms"]) == (604_800_000, 86_400_000)


async def test_existing_or_invalid_name_is_not_created(url, log: AsyncClient, visit) -> None:
    await log.create_stream("taken")
    await log.create_index("taken", "by-key", "key")
    tab, dialog = await opened(visit, f"{url}/#/streams", "Create a stream")
    for name, refusal in ("taken", "taken exists already"), ("..", 'A name cannot be ".."'):
        await dialog.get_by_label("Name").fill(name)
        await dialog.get_by_role("button", name="Create").click()
        await dialog.get_by_text(refusal).wait_for()
    tab, dialog = await opened(visit, f"{url}/#/streams/taken?show=indexes", "Create an index")
    await dialog.get_by_role("textbox").first.fill("by-key")
    await dialog.get_by_role("textbox").last.fill("key")
    await dialog.get_by_role("button", name="Create").click()
    await dialog.get_by_text("by-key exists already").wait_for()
    await tab.goto(f"{url}/#/streams/100%")
    await tab.reload()
    await shows(tab, "h1", ["100%"])
    await tab.get_by_text("There is no such stream").wait_for()


async def test_removal_counts_the_dead_letters_of_a_dry_run(url, log: AsyncClient, visit) -> None:
    await log.produce("dead", ["not a letter"] * 2, create=True)
    await fail_jobs(log, "a", "b", "c")
    tab, dialog = await opened(visit, f"{url}/#/streams/dead", "Trim")
    for before, lost in (2, 0), (5, 3):
        assert (await dry_run(url, f"trim dead --before {before}"))["dead_letters"] == lost
        await dialog.get_by_role("spinbutton").fill(str(before))
        await dialog.get_by_text(f"{before} records will be deleted").wait_for()
        await shows(tab, ".loss b", [f"Up to {lost} open dead letters will be lost."][:lost])
    await dialog.get_by_role("button", name="Cancel").click()

    await tab.route("**/v1/dead-letters*", lambda route: route.fulfill(status=500, json={}))
    await tab.get_by_role("button", name="Delete").click()
    await dialog.get_by_text("The dead letters could not be checked").wait_for()

    await log.produce("jobs", ["d", "e"])
    loss = await dry_run(url, "trim jobs --before 5")
    assert (loss["open_jobs"], loss["letters_elsewhere"]) == ({"g": 2}, {"dead": 3})
    tab, dialog = await opened(visit, f"{url}/#/streams/jobs", "Delete")
    await dialog.get_by_text("g loses up to 2 open jobs").wait_for()
    await dialog.get_by_text("Its jobs have 3 open dead letters in dead").wait_for()


async def test_deletion_waits_for_its_preview(url, log: AsyncClient, visit) -> None:
    await log.produce("events", "a", create=True)
    await log.create_index("events", "by-event", "header:event")
    loss = await dry_run(url, "trim events --before 1 --include-state")
    assert loss["state"] == "eventsourcing"
    tab = await visit(f"{url}/#/streams/events")
    held = []
    await tab.route("**/v1/groups?*", lambda route: held.append(route))
    await tab.get_by_role("button", name="Delete").click()
    dialog = tab.get_by_role("dialog")
    await dialog.get_by_label("Type its name").fill("events")
    assert await dialog.get_by_role("button", name="Delete").is_disabled()
    await tab.unroute_all()
    await dialog.get_by_text("belongs to an eventsourcing application").wait_for()
    assert await dialog.get_by_role("button", name="Delete").is_enabled()
