"""Immutable streams, headers, dead letters, downloads and routine events in the web UI."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.cli.transfer.exported_lines import parse_record
from cute_logger.node.logs import LINES_KEPT
from cute_logger.replication.state.settings import KEPT
from support.browser import ONE_LOOP
from support.command import cute
from support.kafka import join_alone
from support.processes import http
from support.waiting import DEADLINE_S

pytestmark = ONE_LOOP


async def go(tab: Any, place: str) -> None:
    await tab.evaluate("(place) => location.assign(place)", f"#/{place}")


async def test_immutable_stream_is_marked_and_offers_no_removal(
    url: str, log: AsyncClient, visit
) -> None:
    await log.create_stream("audit", {"immutable": True}, partitions=2)
    await log.create_stream("plain")
    tab = await visit(f"{url}/#/streams")
    await tab.get_by_role("rowheader", name="audit immutable").wait_for()
    await tab.get_by_role("rowheader", name="plain", exact=True).wait_for()
    for name, buttons in (("plain", ["Alter", "Trim", "Delete"]), ("audit@1", ["Alter"])):
        await go(tab, f"streams/{name}")
        await tab.get_by_role("heading", name=name).wait_for()
        assert await tab.locator(".heading button").all_inner_texts() == buttons
        assert await tab.locator(".heading .tag").count() == (name != "plain")
    await tab.get_by_role("button", name="Alter").click()
    await tab.get_by_text("This stream is immutable").wait_for()
    disabled = await tab.locator(".field:has(:disabled) .label").all_inner_texts()
    assert {*disabled} == {*KEPT, "delete.idle.ms"}


async def test_record_lists_show_headers(url: str, log: AsyncClient, visit) -> None:
    odd = [("<b>", "<i>x</i>"), ("id", b"\xff"), ("id", None)]
    many = {f"h{number}": "" for number in range(10)}
    records = [Record("a", headers=many), Record("b", header_list=odd), Record("c")]
    await log.produce("typed", [*records, Record("long " * 80, "key " * 80)], create=True)
    tab = await visit(url, viewport={"width": 390, "height": 800})
    for place in ("streams/typed", "log?streams=typed", "streams/typed?follow=1"):
        await go(tab, place)
        await tab.locator(".records.log" if "log" in place else ".records:not(.log)").wait_for()
        await tab.get_by_text("and 2 more").wait_for()
        assert await tab.locator("summary .tag").all_inner_texts() == [
            *("<b>=<i>x</i>", "id=binary", "id=null"),
            *(f"h{number}=" for number in range(8)),
        ]
        assert await tab.evaluate("document.documentElement.scrollWidth") <= 390


async def fail_jobs(url: str, group: str, count: int) -> None:
    path = f"{url}/v1/groups/{group}/streams/mails/jobs"
    options = {"attempts": 1, "dead_letters": "parked"}
    _, taken, _ = await http("POST", path, json=options | {"take": count})
    offsets = [job["record"]["offset"] for job in taken["jobs"]]
    assert len(offsets) == count
    failed = [{"lease": taken["lease"], "offsets": offsets, "error": "no such address"}]
    assert (await http("POST", path, json=options | {"take": 0, "failed": failed}))[0] == 200


async def test_group_shows_its_wait_its_loss_and_its_kafka_members(
    url: str, log: AsyncClient, visit
) -> None:
    await log.produce("parcels", ["lost", "waits"], create=True)
    await log.commit_offset("tracking", "parcels", 0)
    await log.trim("parcels", 1)
    await join_alone(("127.0.0.1", urlsplit(url).port), "tracking", "parcels")
    tab = await visit(url)
    await tab.get_by_text("Note: group tracking has lost records of parcels").wait_for()
    row = re.compile(
        r"tracking parcels lost records (under 1 s|\d+ seconds?) 2 .* 1 Kafka consumer"
    )
    for place, heading in ("groups", "Groups"), ("groups/tracking", "tracking"):
        await go(tab, place)
        await tab.get_by_role("heading", name=heading, exact=True).wait_for()
        await tab.get_by_role("row", name=row).wait_for()


async def test_group_links_to_its_dead_letters_with_their_count(
    url: str, log: AsyncClient, visit
) -> None:
    await log.create_stream("parked")
    await log.produce("mails", ["a mail"] * 40, create=True)
    await fail_jobs(url, "senders", 30)
    tab = await visit(f"{url}/#/groups/senders")
    link = tab.get_by_role("link", name="30 in parked", exact=True)
    assert await link.get_attribute("href") == "#/streams/parked"

    await go(tab, "")
    note = tab.get_by_role("link", name="30 open dead letters", exact=True)
    assert await note.get_attribute("href") == "#/streams/parked"

    await fail_jobs(url, "archivers", 2)
    await fail_jobs(url, "senders", 1)
    await log.trim("parked", 5)
    await go(tab, "groups")
    await tab.get_by_role("link", name="26 in parked", exact=True).wait_for()
    await tab.get_by_role("link", name="2 in parked", exact=True).click()
    await tab.get_by_text("2 records in total.").wait_for()
    assert await tab.locator(".tag", has_text="cute-group=archivers").count() == 2

    elsewhere = {"cute-stream": "mails@1", "cute-group": "archivers"}
    await log.produce("parked", Record("another mail", headers=elsewhere))
    await tab.get_by_text("Only the dead letters of group archivers from mails.").wait_for()
    await tab.get_by_role("link", name="Show all of the group").click()
    await tab.get_by_text("3 records in total.").wait_for()
    await tab.get_by_role("heading", name="3 open dead letters").wait_for()


async def downloaded_file(tab: Any) -> Path:
    async with tab.expect_download() as download:
        await tab.get_by_role("button", name="Download as JSON lines").click()
    file = await download.value
    assert file.suggested_filename.endswith(".jsonl")
    return Path(await file.path())


async def downloaded(tab: Any) -> list[Record]:
    file = await downloaded_file(tab)
    return [parse_record(line)[0] for line in file.read_bytes().splitlines()]


async def test_download_has_all_results_as_import_reads_them(
    url: str, log: AsyncClient, visit
) -> None:
    records = [Record.with_json({"n": n % 2}, key=f"k{n % 3}") for n in range(1100)]
    records += [
        Record(
            b"\xff",
            b"\xfe",
            timestamp=2**63 - 1,
            offset=0,
            header_list=[("a", None), ("a", b"\xff")],
        ),
        Record(None, "gone"),
        Record('{"id": 12345678901234567890}\n\u2028'),
    ]
    await log.produce("orders", records, create=True)
    await log.create_index("orders", "n", "value:/n")
    stored = await log.read("orders", limit=2000)
    tab = await visit(url)
    for place, expected in {
        "streams/orders": stored,
        "streams/orders?by=offset&q=1000": stored[1000:],
        "streams/orders?by=key&q=k1": stored[1:1100:3],
        "streams/orders?by=index&index=n&q=1": stored[1:1100:2],
        "streams/orders?by=query&q=n%3D0": stored[0:1100:2],
        "streams/orders?by=query&q=n%3D0&order=asc": stored[0:1100:2],
        "streams/orders?by=time&q=-1h": stored,
        "streams/orders?show=lines": stored,
        "streams/orders?show=lines&order=asc": stored,
        "log?streams=orders&key=k2": stored[2:1100:3],
        "streams/orders?follow=1": stored[-50:],
    }.items():
        await go(tab, "indexes")
        await tab.get_by_role("heading", name="Indexes").wait_for()
        await go(tab, place)
        await tab.locator("summary").nth(49).wait_for()
        found = await downloaded(tab)
        assert found == expected, place
        assert [each.header_list for each in found] == [each.header_list for each in expected]


async def test_an_imported_download_has_the_last_value_of_each_key(
    url: str, log: AsyncClient, visit
) -> None:
    # More than a page of a download. The last change of k0 deletes it.
    changes = [Record.with_json({"n": n, "odd": n % 2}, key=b"k%d" % (n % 7)) for n in range(1100)]
    changes.append(Record(None, b"k0"))
    compacted = {"cleanup.policy": "compact"}
    await log.create_stream("prices", compacted)
    await log.produce("prices", changes)
    await log.create_stream("rates", partitions=2)
    for batch in (changes[:500], changes[500:]):
        await log.produce("rates@0", [record for record in batch if record.key < b"k3"])
        await log.produce("rates@1", [record for record in batch if record.key >= b"k3"])
    odd = changes[1:1100:2]
    tab = await visit(url)
    for number, (place, partitions, expected) in enumerate(
        [
            ("streams/prices", 1, changes),
            ("streams/rates", 2, changes),
            ("streams/prices?by=query&q=odd%3D1", 1, odd),
            ("streams/rates?by=query&q=odd%3D1", 2, odd),
        ]
    ):
        await go(tab, "indexes")
        await tab.get_by_role("heading", name="Indexes").wait_for()
        await go(tab, place)
        file = await downloaded_file(tab)
        copy = f"copy-{number}"
        await log.create_stream(copy, compacted, partitions=partitions)
        done = await cute("import", copy, str(file), "--server", url)
        assert (done.code, done.stderr) == (0, ""), place
        assert b'"rates@0"' not in file.read_bytes(), "an export has stored names"
        copied = []
        for partition in range(partitions):
            copied += await log.read(f"{copy}@{partition}", limit=2000)
        assert last_values(copied) == last_values(expected), place


def last_values(records: list[Record]) -> dict[bytes | None, bytes | None]:
    return {record.key: record.value for record in records}


@pytest.mark.beyond_sample
async def test_download_says_when_it_is_incomplete(url: str, log: AsyncClient, visit) -> None:
    async with log.producer("clicks", create=True) as producer:
        await producer.send_many([b"x"] * 100_001)
    tab = await visit(f"{url}/#/streams/clicks")
    assert [record.offset for record in await downloaded(tab)] == [*range(1, 100_001)]
    await tab.get_by_text("The file has only the newest 100,000 records.").wait_for()


async def test_retention_does_not_displace_an_election(url: str, log: AsyncClient, visit) -> None:
    names = [f"brief-{number}" for number in range(LINES_KEPT + 10)]
    tab = await visit(f"{url}/#/events")
    await tab.get_by_text("Became leader").wait_for()
    await asyncio.gather(*(log.create_stream(name, {"retention.ms": 1}) for name in names))
    await asyncio.gather(*(log.produce(name, "old") for name in names))
    async with asyncio.timeout(DEADLINE_S):
        while any(not s.log_start_offset for s in await log.streams() if s.name in names):
            await asyncio.sleep(0.2)
    for place, is_reloaded in (("events", False), ("", False), ("events", True)):
        await go(tab, place)
        if is_reloaded:
            await tab.reload()
        line = tab.locator(".lines li", has_text="Retention removed records")
        await line.filter(has_text=re.compile(r"times 1\d\d")).wait_for()
        assert await line.count() == 1
        await tab.get_by_text("Became leader").wait_for()
    await tab.get_by_label("Level").select_option("Retention in detail")
    await line.nth(99).wait_for()
