"""The web UI shows a topic as one thing, and names the groups that an action affects."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from aiokafka import AIOKafkaConsumer

from cute_logger.client import AsyncClient, Record
from cute_logger.common.partitioners import partition_of
from cute_logger.common.patterns import Patterns
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, shows, wait_for_addresses
from support.builds import command_of
from support.dead_letters import fail_jobs
from support.extent import extent
from support.kafka import join_alone
from support.processes import PATIENT
from support.releases import BY_VERSION, NEWEST

pytestmark = ONE_LOOP

VALUES = ".records summary > .key + .data"
PHONE = {"width": 390, "height": 844}


async def fill(log: AsyncClient, topic: str) -> None:
    """Create three partitions with the values p0, p1 and p2."""
    await log.create_stream(topic, partitions=3)
    for number in range(3):
        await log.produce(f"{topic}@{number}", f"p{number}", key="k")


async def test_topic_has_one_row_and_one_page(url: str, log: AsyncClient, visit) -> None:
    tab = await visit(f"{url}/#/streams")
    await tab.get_by_role("button", name="Create a stream").click()
    await tab.get_by_role("dialog").get_by_label("Name").fill("payments")
    await tab.get_by_role("spinbutton", name="Partitions").fill("3")
    await tab.get_by_role("button", name="Create", exact=True).click()
    await tab.get_by_text("All 3 partitions").wait_for()
    await fill(log, "payments")
    for place, heading in ("", "Busiest streams"), ("streams", "Streams"):
        await tab.goto(f"{url}/#/{place}")
        table = tab.get_by_role("table", name=heading, exact=True)
        await table.get_by_role("row", name="payments 3 partitions 3 ").wait_for()
        assert await table.get_by_role("row", name="payments").count() == 1
    await tab.get_by_role("link", name="payments").click()
    await shows(tab, VALUES, ["p2", "p1", "p0"])
    await shows(tab, ".strip > :first-child dd", ["3"])
    await tab.get_by_role("button", name="Follow live").click()
    await tab.get_by_text("Live: new records").wait_for()
    await log.produce("payments@1", "new")
    await shows(tab, VALUES, ["new", "p2", "p1", "p0"])
    await tab.get_by_role("link", name="payments@0").click()
    await shows(tab, VALUES, ["p0"])
    for address, values in {
        "%402/0": ["p2"],
        "@1": ["new", "p1"],
        "?by=key&q=k": ["p2", "p1", "p0"],
        "@0/0": ["p0"],
        "?by=query&contains=p&order=asc": ["p0", "p1", "p2"],
        "@0?by=key&q=k": ["p0"],
    }.items():
        await tab.goto(f"{url}/#/streams/payments{address}")
        await shows(tab, VALUES, values)
    await tab.get_by_role("link", name="Whole topic").click()
    await tab.get_by_text("3 records in total.", exact=True).wait_for()
    for address in "/0", "?by=offset&q=0":
        await tab.goto(f"{url}/#/streams/payments{address}")
        await tab.get_by_text("An offset belongs to one partition").wait_for()
        await tab.get_by_role("link", name="payments@2").click()
        await shows(tab, VALUES, ["p2"])


async def test_newest_record_of_a_key_is_its_last_commit(url: str, log: AsyncClient, visit) -> None:
    await log.create_stream("prices", partitions=2)
    await log.produce("prices@0", [Record("old", "k", timestamp=2_000)])
    await log.produce("prices@1", [Record("new", "k", timestamp=1_000)])
    tab = await visit(f"{url}/#/streams/prices?by=key&q=k")
    await shows(tab, VALUES, ["new", "old"])


async def test_searches_are_listed_in_commit_order(url: str, log: AsyncClient, visit) -> None:
    await log.create_stream("late", partitions=3)
    await log.create_index("late", "key", "key")
    values = [f"p{number}" for number in range(5)]
    for number, value in enumerate(values):  # the timestamps descend
        await log.produce(f"late@{number % 3}", [Record(value, "k", timestamp=10**12 - number)])
    tab = await visit(f"{url}/#/streams")
    for search, step in {
        "by=index&index=key&q=k": -1,
        "by=query&q=key%3Dk&order=asc": 1,
        "contains=p": -1,
        "by=time&q=2001-01-01": 1,
    }.items():
        await tab.goto(f"{url}/#/streams/late?{search}")
        await shows(tab, VALUES, values[::step])


async def test_indexes_cover_what_the_page_names(url: str, log: AsyncClient, visit) -> None:
    await fill(log, "carts")
    tab = await visit(f"{url}/#/streams/carts?show=indexes")
    dialog = tab.get_by_role("dialog")
    await tab.get_by_role("button", name="Create an index").click()
    await dialog.get_by_label("Name", exact=True).fill("by-key")
    await dialog.get_by_role("textbox", name=re.compile("^On")).fill("key")
    await dialog.get_by_text("This applies to all 3 partitions.").wait_for()
    await dialog.get_by_role("button", name="Create").click()
    await tab.get_by_role("link", name="by-key").wait_for()
    await tab.get_by_role("link", name="carts@0").click()
    await tab.get_by_role("heading", name="carts@0").wait_for()
    await tab.get_by_role("button", name="Drop").click()
    await dialog.get_by_text("This applies only to carts@0.").wait_for()
    await dialog.get_by_role("button", name="Drop").click()
    await tab.get_by_text("No index on this stream").wait_for()
    assert [len(await log.indexes(f"carts@{number}")) for number in range(3)] == [0, 1, 1]
    await tab.get_by_role("link", name="Whole topic").click()
    await tab.get_by_text("missing in 1 partition").wait_for()


async def test_dead_letters_of_all_partitions_are_listed(url: str, log: AsyncClient, visit) -> None:
    await fill(log, "tasks")
    await log.create_stream("parked", partitions=2)
    await fail_jobs(log, "first", stream="tasks@0", dead="parked")
    await fail_jobs(log, "last", stream="tasks@2", dead="parked@1")
    await log.commit_offset("audit", "tasks@1", 0)
    tab = await visit(f"{url}/#/streams/parked")
    await shows(tab, ".letters h2", [f"1 open dead letter in parked@{number}" for number in (0, 1)])
    await tab.get_by_role("button", name="Resend").first.click()
    await tab.get_by_role("dialog").get_by_text("may get this record: audit.").wait_for()
    await tab.get_by_role("dialog").get_by_role("button", name="Resend").click()
    await tab.get_by_text("Resent: tasks@0, offset 2.").wait_for()


async def test_resend_to_other_groups_needs_consent(url: str, log: AsyncClient, visit) -> None:
    await fail_jobs(log, "lost", stream="bills", dead="bills-failed")
    await log.commit_offset("accounts", "bills", 1)
    tab = await visit(f"{url}/#/streams/bills")
    dialog = tab.get_by_role("dialog")
    await tab.get_by_role("button", name="Delete").click()
    await dialog.get_by_text("Its jobs have 1 open dead letter in bills-failed").wait_for()
    await dialog.get_by_role("button", name="Cancel").click()
    await tab.goto(f"{url}/#/streams/bills-failed")
    await tab.get_by_role("button", name="Delete").click()
    await dialog.get_by_text("Up to 1 open dead letter will be lost").wait_for()
    await dialog.get_by_role("button", name="Cancel").click()
    await tab.get_by_role("button", name="Resend").click()
    await dialog.get_by_role("button", name="Resend").click()
    await dialog.get_by_text("would process the record again (accounts)").wait_for()
    await dialog.get_by_role("checkbox").check()
    await dialog.get_by_role("button", name="Resend").click()
    await tab.get_by_text("Resent: bills, offset 1.").wait_for()


async def test_append_goes_to_its_keys_partition_once(url: str, log: AsyncClient, visit) -> None:
    await log.create_stream("routed", partitions=3)
    keys = (f"k{number}" for number in range(100))
    key = next(
        key
        for key in keys
        if (partition_of(key.encode(), 3, "crc32"), partition_of(key.encode(), 3, "murmur2"))
        == (2, 1)
    )
    tab = await visit(f"{url}/#/streams/routed")
    dialog = tab.get_by_role("dialog")
    await tab.get_by_role("button", name="Alter").click()
    await dialog.get_by_label("partitioner").select_option("crc32")
    await dialog.get_by_role("button", name="Alter").click()
    await tab.get_by_text("routed was altered.").wait_for()

    async def lose_response(route: Any) -> None:
        assert (await route.fetch()).ok
        await route.abort()

    for text, partition in (key, "routed@2"), ("", "routed@0"):
        await tab.route("**/records", lose_response, times=1)
        await tab.get_by_role("button", name="Append a record").click()
        await dialog.get_by_role("textbox", name="Key").fill(text)
        await dialog.get_by_role("button", name="Append").click()
        await dialog.get_by_role("button", name="Retry").click()
        await tab.get_by_text(f"Appended to {partition} at offset 0.").wait_for()
    assert [each.high_watermark for each in await log.streams("routed")] == [1, 0, 1]


async def test_routed_append_is_not_retried_once_the_node_may_have_forgotten_it(
    url: str, log: AsyncClient, visit
) -> None:
    await log.create_stream("forgetful", {"dedupe.window.ms": 1}, partitions=2)
    tab = await visit(f"{url}/#/streams/forgetful")
    await tab.route("**/records", lambda route: route.abort(), times=1)
    await tab.get_by_role("button", name="Append a record").click()
    dialog = tab.get_by_role("dialog")
    await dialog.get_by_role("textbox", name="Key").fill("k")
    await dialog.get_by_role("button", name="Append").click()
    await dialog.get_by_role("button", name="Retry").click()
    await dialog.get_by_text("Too late for a retry").wait_for()
    assert await log.read("forgetful") == []


async def test_topic_is_whole_during_the_upgrade(tmp_path: Path, visit) -> None:
    cluster = ProcessCluster(tmp_path, 3, PATIENT)
    for name in "n2", "n3":
        cluster.sites[name] = replace(cluster.sites[name], prefix=command_of(BY_VERSION[NEWEST]))
    try:
        cluster.start()
        await cluster.leader()
        await asyncio.to_thread(wait_for_addresses, cluster)
        async with AsyncClient(cluster.urls) as log:
            await log.transfer_leadership("n2")
            await fill(log, "orders")
            await log.commit_offset("billing", "orders@0", 0)
        page = f"{cluster.url('n1')}/#/streams/orders"
        tab = await visit(f"{page}?show=groups")
        await tab.get_by_role("row", name="billing orders@0").wait_for()
        cluster.kill("n1")  # the page goes on with the release's nodes
        for address, values in {
            "?by=key&q=k": ["p2", "p1", "p0"],
            "@0": ["p0"],
            "?by=time&q=-1h": ["p0", "p1", "p2"],
            "?by=query&contains=p&order=asc": ["p0", "p1", "p2"],
        }.items():
            await tab.goto(page + address)
            await shows(tab, VALUES, values)
    finally:
        cluster.kill(*cluster.processes)


async def test_requests_do_not_grow_with_partitions(url: str, log: AsyncClient, visit) -> None:
    count = extent(120, 1000)
    await log.create_stream("wide", partitions=count)
    for number in range(1, count):
        await log.produce(f"wide@{number}", str(number), key=str(number))
    await log.produce("wide", ["batch"] * 70)
    tab = await visit(f"{url}/#/tokens")
    paths: set[str] = set()
    tab.on("request", lambda request: paths.add(request.url))
    await tab.goto(f"{url}/#/streams/wide")
    expected = ["batch"] * 70 + [str(number) for number in range(count - 1, 0, -1)]
    await shows(tab, VALUES, expected[:50])
    await tab.get_by_role("button", name="More").click()
    await shows(tab, VALUES, expected[:120])
    await tab.goto(f"{url}/#/streams/wide?by=key&q=7")
    await shows(tab, VALUES, ["7"])
    await tab.get_by_role("button", name="Delete").click()
    await tab.get_by_text(f"with all {count:,} partitions").wait_for()
    assert len([path for path in paths if "/v1/" in path]) < 20
    await log.delete_stream("wide")


async def test_every_kind_of_group_is_named(url: str, log: AsyncClient, visit) -> None:
    await fill(log, "chat")
    for group, position in {
        "first": "chat@0",
        "all": "@cha*",
        "last": "@chat@2",
        "no": "@x*",
    }.items():
        await log.commit_offset(group, position, 0)
    await join_alone(("127.0.0.1", urlsplit(url).port), "joined", "chat")
    tab = await visit(f"{url}/#/streams/chat?show=groups")
    await tab.get_by_role("row", name="first chat@0 2 unread partitions").wait_for()
    names = await tab.locator("tbody th").all_inner_texts()
    assert sorted(names) == ["all", "first", "joined", "last"]

    dialog = tab.get_by_role("dialog")
    await tab.get_by_role("button", name="Delete").click()
    for text in (
        "all reads the pattern cha*",
        "last reads the pattern chat@2",
        "first has not read 1 of them",
        "first has committed nothing in partitions that hold 2 of them",
        "joined has committed nothing in partitions that hold 3 of them",
    ):
        await dialog.get_by_text(text).wait_for()
    await dialog.get_by_role("button", name="Cancel").click()

    await tab.get_by_role("button", name="Append a record").click()
    await dialog.get_by_role("combobox").select_option("chat@1")
    await dialog.get_by_text("will get this record: joined (Kafka) and all (on cha*).").wait_for()
    await dialog.get_by_text("may get this record: first.").wait_for()
    await dialog.get_by_role("button", name="Cancel").click()

    await tab.get_by_role("button", name="Trim").click()
    await dialog.get_by_role("combobox").select_option("chat@1")
    await dialog.get_by_role("spinbutton").fill("1")
    await dialog.get_by_text("This trims only chat@1.").wait_for()
    await dialog.get_by_text("all reads the pattern cha*").wait_for()
    assert "last reads" not in await dialog.inner_text()
    await dialog.get_by_role("button", name="Remove 1 record").click()
    await tab.get_by_text("chat@1 now starts at offset 1").wait_for()
    assert [each.log_start_offset for each in await log.streams("chat")] == [0, 1, 0]

    await tab.goto(f"{url}/#/")
    await tab.locator(".verdict").get_by_role("link", name="first").first.click()
    await tab.get_by_text("does not read 2 partitions of chat: chat@1 and chat@2.").wait_for()

    await fail_jobs(log, "luck", stream="chat@0", dead="failed")
    await tab.goto(f"{url}/#/streams/failed")
    await tab.get_by_role("button", name="Resend").click()
    others = "3 other groups will get this record: first, joined (Kafka), and all (on cha*)."
    await dialog.get_by_text(others).wait_for()


async def test_patterns_match_as_on_a_node(url: str, visit) -> None:
    globs = ["".join(chars) for size in (1, 2, 3, 4) for chars in product("a._*", repeat=size)]
    patterns = [glob + suffix for glob in globs for suffix in ("", "@0", "@1*", ",ab")]
    names = ["a", "aa", "a.a@1", "ab@12", "_a", "aaa@2"]
    script = """async ([patterns, names]) => {
      const { coversAny } = await import(new URL("page/topics.js", document.baseURI));
      const covers = (text, name) => coversAny({ stream: `@${text}` }, [name]);
      return patterns.map((text) => names.filter((name) => covers(text, name)));
    }"""
    tab = await visit(f"{url}/#/tokens")
    expected = [[*filter(Patterns(text).match, names)] for text in patterns]
    assert await tab.evaluate(script, [patterns, names]) == expected


async def test_kafka_member_is_shown_with_its_partitions(url: str, log: AsyncClient, visit) -> None:
    await fill(log, "views")
    options = {"group_id": "stats", "client_id": "<b>web", "enable_auto_commit": False}
    async with AIOKafkaConsumer(
        "views", bootstrap_servers=urlsplit(url).netloc, **options
    ) as consumer:
        tab = await visit(f"{url}/#/groups", viewport=PHONE)
        await tab.get_by_role("row", name="stats no commit yet").get_by_role("link").click()
        await tab.get_by_text("views@0, views@1, views@2").wait_for()
        await consumer.commit(dict.fromkeys(consumer.assignment(), 0))
        row = tab.get_by_role("table", name="Groups").get_by_role("row", name="views@2")
        await row.get_by_text("Kafka consumer <b>web at").wait_for()
        await row.get_by_role("link", name="0", exact=True).wait_for()
        assert await tab.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
        await row.get_by_text(re.compile(r"^\d+ (second|minute)s?$")).wait_for()
        await log.produce("views-new", ["a"] * 9, create=True)
        await log.commit_offset("busy", "views-new", 0)
        await tab.goto(f"{url}/#/groups")
        await tab.get_by_role("searchbox").fill("views")
        await shows(tab, "tbody th", ["stats", "busy"])
        await tab.get_by_role("row", name=re.compile("stats views 3 partitions .* 3")).wait_for()


@pytest.mark.parametrize("is_applied", [True, False])
async def test_append_survives_a_double_click_and_a_retry(
    url: str, log: AsyncClient, visit, is_applied: bool
) -> None:
    topic = f"ledger-{is_applied}"
    config = {"immutable": True, "dedupe.window.ms": 1, "max.message.bytes": 1024}
    await log.create_stream(topic, config, partitions=2)
    tab = await visit(f"{url}/#/streams/{topic}")
    await tab.get_by_role("button", name="Append a record").click()
    dialog = tab.get_by_role("dialog")
    await dialog.get_by_text("This stream is immutable").wait_for()
    append = dialog.get_by_role("button", name="Append")
    await dialog.get_by_role("combobox").select_option(f"{topic}@1")
    await dialog.get_by_role("textbox", name="Key").fill("ü " if is_applied else "")
    headers = [("tag", "a=b"), ("tag", "")]
    for number, (name, text) in enumerate(headers, 1):
        await dialog.get_by_role("button", name="Add a header").click()
        await dialog.get_by_label(f"Name of header {number}").fill(name)
        await dialog.get_by_label(f"Value of header {number}").fill(text)
    value = dialog.locator("textarea")
    await value.fill("x" * 2000)
    await append.click()
    await dialog.get_by_text("A record is too large").wait_for()
    text = '{"id": 12345678901234567890}\n<b>'
    await value.fill(text)

    async def lose_response(route: Any) -> None:
        if is_applied:
            assert (await route.fetch()).ok
        await route.abort()

    await tab.route("**/records", lose_response, times=1)
    await append.evaluate("(button) => { button.click(); button.click(); }")
    await dialog.get_by_text("The record may have been appended.").wait_for()
    assert await value.is_disabled()
    await dialog.get_by_role("button", name="Retry").click()
    await tab.get_by_text(f"Appended to {topic}@1 at offset 0.").wait_for()
    await shows(tab, VALUES, [text.replace("\n", " ")])
    expected = Record(text.encode(), "ü ".encode() if is_applied else None, header_list=headers)
    (stored,) = await log.read(f"{topic}@1")
    assert (stored.key, stored.value) == (expected.key, expected.value)
    assert stored.header_list == expected.header_list


@pytest.mark.parametrize("slow_step", ["producers", "records"])
async def test_append_that_is_cancelled_in_flight_reports_its_outcome(
    url: str, log: AsyncClient, visit, slow_step: str
) -> None:
    stream = f"cancelled-{slow_step}"
    await log.create_stream(stream)
    tab = await visit(f"{url}/#/streams/{stream}")

    async def cancel(route: Any) -> None:
        await tab.get_by_role("button", name="Cancel").click()
        await tab.get_by_role("dialog").wait_for(state="detached")
        await (route.continue_() if slow_step == "producers" else route.abort())

    await tab.route(f"**/{slow_step}", cancel, times=1)
    await tab.get_by_role("button", name="Append a record").click()
    await tab.get_by_role("button", name="Append", exact=True).click()
    outcome = "Nothing was appended" if slow_step == "producers" else "may have been appended"
    await tab.get_by_text(outcome).or_(tab.get_by_text("Appended to")).wait_for()
    assert await log.read(stream) == []


@pytest.mark.beyond_sample
async def test_append_is_retried_on_another_node(cluster: ProcessCluster, visit) -> None:
    leader = await cluster.leader()

    async def kill_before_response(route: Any) -> None:
        assert (await route.fetch()).ok
        cluster.kill(leader)
        await route.abort()

    async with AsyncClient(cluster.urls) as log:
        await log.create_stream("orders")
        tab = await visit(f"{cluster.url(leader)}/#/streams/orders")
        await tab.route("**/records", kill_before_response, times=1)
        await tab.get_by_role("button", name="Append a record").click()
        await tab.get_by_role("button", name="Append", exact=True).click()
        retry = tab.get_by_role("button", name="Retry")
        appended = tab.get_by_text("Appended to orders at offset 0.")
        while not await appended.is_visible():  # retries fail during the election
            await retry.click()
            await appended.or_(retry).wait_for()
        assert (await log.produce("orders", "next")).first_offset == 1
