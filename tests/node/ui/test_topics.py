"""The web UI shows a topic as one thing, and names the groups that an action affects."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from itertools import product
from typing import Any
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from aiokafka import AIOKafkaConsumer

from cute_logger.client import AsyncClient, Record
from cute_logger.common.patterns import Patterns
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, shows
from support.dead_letters import fail_jobs
from support.extent import extent
from support.kafka import join_alone

pytestmark = ONE_LOOP

VALUES = ".records summary > .key + .data"
PHONE = {"width": 390, "height": 844}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def url(tmp_path_factory: Any) -> AsyncIterator[str]:
    async with ProcessCluster.running(tmp_path_factory.mktemp("node"), count=1) as nodes:
        yield nodes.url("n1")


@pytest_asyncio.fixture(loop_scope="module")
async def log(url: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(url) as client:
        yield client


async def fill(log: AsyncClient, topic: str) -> None:
    """Create three partitions with the values p0, p1 and p2."""
    await log.create_stream(topic, partitions=3)
    for number, name in enumerate([topic, f"{topic}@1", f"{topic}@2"]):
        await log.produce(name, f"p{number}", key="k")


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
        "/0": ["p0"],
        "@1": ["new", "p1"],
        "?by=offset&q=0": ["p0"],
        "?by=newest&all=1": ["new", "p2", "p1", "p0"],
        "?by=key&q=k": ["p0"],
    }.items():
        await tab.goto(f"{url}/#/streams/payments{address}")
        await shows(tab, VALUES, values)
    await tab.get_by_role("link", name="Whole topic").click()
    await tab.get_by_text("3 records in total.", exact=True).wait_for()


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
    await tab.goto(f"{url}/#/streams/wide?by=key&q=7&all=1")
    await shows(tab, VALUES, ["7"])
    await tab.get_by_role("button", name="Delete").click()
    await tab.get_by_text(f"with all {count:,} partitions").wait_for()
    assert len([path for path in paths if "/v1/" in path]) < 20
    await log.delete_stream("wide")


async def test_every_kind_of_group_is_named(url: str, log: AsyncClient, visit) -> None:
    await fill(log, "chat")
    for group, position in {
        "first": "chat",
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

    await fail_jobs(log, "luck", stream="chat", dead="failed")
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
    assert await append.is_disabled()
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
