"""The log view: readable lines, counts, filters by click, surrounding lines and live following."""

from __future__ import annotations

import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.common.log_levels import SPELLINGS, normalized_level
from cute_logger.common.where import parse_where
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, shows
from support.shop_logs import TRACEBACK, shop_lines

pytestmark = ONE_LOOP

MARKUP = "<img src=x onerror=alert(1)>"
NOON_MS = 1_769_860_800_000
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """One node for all tests of this file."""
    processes = ProcessCluster(tmp_path_factory.mktemp("single"), 1)
    processes.start()
    yield processes
    processes.kill(*processes.processes)


def line(message: str, level: Any = "INFO", at: int | None = None, **fields: Any) -> Record:
    value = {"level": level, "service": "shop", "message": message, **fields}
    return Record(json.dumps(value), timestamp=at)


async def stream_of(cluster: ProcessCluster, name: str, records: list[Record], **options) -> str:
    """Create a stream with `records`, and return its address on the leader."""
    url = cluster.url(await cluster.leader())
    async with AsyncClient(url) as log:
        await log.create_stream(name, **options)
        await log.produce(name, records)
    return f"{url}/#/streams/{name}"


async def counts(tab: Any, total: int) -> None:
    await shows(tab, ".histogram[aria-busy=false] figcaption > b", [f"{total:,} lines"])


async def test_an_incident_is_found_by_clicking(single: ProcessCluster, visit) -> None:
    records = [*shop_lines(3_000, NOON_MS, NOON_MS + HOUR_MS)]
    stray = line("boot", at=NOON_MS + 100_000 * HOUR_MS)
    address = await stream_of(single, "shop", [stray, *records])
    values = [json.loads(each.value) | {"at": each.timestamp} for each in records]
    errors = [each for each in values if each["level"] == "ERROR"]
    failed = [each for each in errors if each["service"] == "payments"]
    tab = await visit(address, timezone_id="Asia/Kolkata")
    await counts(tab, 3_001)
    await tab.get_by_text("1 with a distant time is not drawn").wait_for()
    assert await tab.locator(".message").first.inner_text() == values[-1]["message"]

    await tab.get_by_role("button", name=f"error {len(errors)}").click()
    await counts(tab, len(errors))
    top = Counter(each["service"] for each in errors).most_common()
    await shows(tab, ".top-values li > :is(.data, span:not(.share))", [*map(str, sum(top, ()))])
    await tab.get_by_label("Exclude mail").click()
    await counts(tab, len(failed))
    assert await tab.get_by_label("Filter").input_value() == "level=ERROR service!=mail"

    box = await tab.locator(".bars").bounding_box()
    await tab.mouse.move(box["x"] + 0.665 * box["width"], box["y"] + 40)
    await tab.mouse.down()
    await tab.mouse.move(box["x"] + 0.504 * box["width"], box["y"] + 40)
    await tab.mouse.up()
    early = [each for each in failed if each["at"] < NOON_MS + HOUR_MS * 2 // 3]
    await counts(tab, len(early))
    assert await tab.get_by_label("From", exact=True).input_value() == "2026-01-31 18:00:00+05:30"
    await tab.get_by_label("Order").select_option("Oldest first")
    await tab.wait_for_url(re.compile("order=asc"))

    shared = await visit(tab.url, timezone_id="America/Lima")
    await counts(shared, len(early))
    first = shared.locator(".log-lines li").first
    assert failed[0]["trace_id"] in await first.inner_text()
    await first.locator(".message").click()
    assert await first.locator("pre").inner_text() == TRACEBACK

    await tab.go_back()
    await tab.go_back()
    await counts(tab, len(failed))
    await tab.get_by_label("Remove level=ERROR").click()
    await counts(tab, 1 + sum(each["service"] != "mail" for each in values))


async def test_any_value_can_be_picked_and_stays_text(single: ProcessCluster, visit):
    odd = [MARKUP, 'a, "b" or c=d\\', "4711", 4711, 12345678901234567891, "true", True, None, ""]
    odd += [12345678901234567890]
    name = 'user "name"!'
    records = [line(f"m{n}", **{name: each}) for n, each in enumerate(odd)]
    records += [line(f"{MARKUP}\x1b[31m", MARKUP, request={"a/b": 500}, shadowed="x")]
    address = await stream_of(single, "odd-lines", records)
    async with AsyncClient(address.split("/#")[0]) as log:
        await log.create_index("odd-lines", "shadowed", "header:other")
    tab = await visit(address)
    last = f"{MARKUP}␛[31m"
    every = [last, *(f"m{n}" for n in reversed(range(len(odd))))]

    async def pick(message: str, label: str, expected: list[str]) -> None:
        await shows(tab, ".message", every)
        await tab.locator(".message", has_text=message).click()
        await tab.get_by_label(label).click()
        await shows(tab, ".message", expected)
        await tab.go_back()

    with_their_texts = {3: ["m3", "m2"], 6: ["m6", "m5"]}  # 4711 and true
    for number in range(len(odd)):
        await pick(f"m{number}", f"Only this {name}", with_their_texts.get(number, [f"m{number}"]))
    await pick("m1", f"Exclude this {name}", [each for each in every if each != "m1"])
    await pick("[31m", "Only this request.a/b", [last])
    await pick("[31m", "Only this shadowed", [last])
    await tab.get_by_label("Top values of").select_option(name)
    await tab.get_by_role("button", name="12345678901234567891", exact=True).click()
    await shows(tab, ".message", ["m4"])
    await tab.goto(f"{address}?q=level=INFO or shadowed=none or service=shop")
    await tab.locator(".level .pick", has_text="INFO").first.click(modifiers=["Alt"])
    await shows(tab, ".message", [last])
    assert await tab.locator("main img, main script").count() == 0


async def test_surrounding_lines_are_those_of_the_partition(single: ProcessCluster, visit):
    address = await stream_of(single, "parts", [line("elsewhere")], partitions=2)
    records = [line(f"m{n}", service=("shop", "mail")[n % 2], n=n) for n in range(100)]
    async with AsyncClient(address.split("/#")[0]) as log:
        await log.produce("parts@1", records)
    tab = await visit(f"{address}?q=n=50")
    await tab.locator(".message").click()
    await tab.get_by_role("link", name="In this service").click()
    await shows(tab, ".message", [f"m{n}" for n in range(20, 81, 2)])
    await shows(tab, "li[aria-current] .message", ["m50"])
    await tab.get_by_label("Which lines").select_option("All lines")
    await tab.get_by_role("link", name="Earlier lines").click()
    await tab.reload()
    await shows(tab, ".message", [f"m{n}" for n in range(66)])
    await tab.get_by_text("This is the start of the stream.").wait_for()
    await tab.get_by_role("link", name="Back to the results").click()
    await shows(tab, ".message", ["m50"])
    await tab.get_by_label("Remove n=50").click()
    await counts(tab, 101)


async def test_an_address_of_one_partition_shows_only_that(single: ProcessCluster, visit):
    address = await stream_of(single, "halves", [line("first")], partitions=2)
    async with AsyncClient(address.split("/#")[0]) as log:
        await log.produce("halves@1", [line("second")])
    tab = await visit(f"{address}@1")
    await shows(tab, ".message", ["second"])
    await tab.goto(f"{address}@0?by=query&q=level=INFO")
    await shows(tab, ".message", ["first"])
    await tab.get_by_role("link", name="Log lines").click()
    await shows(tab, ".message", ["second", "first"])


async def test_a_clicked_value_is_one_word_for_a_node(single: ProcessCluster, visit) -> None:
    """JavaScript and Python disagree about which characters are spaces."""
    tab = await visit(single.url(await single.leader()))
    texts = ["a\x1cb", "a\x85b", "a\ufeffb"]
    script = """async (texts) => {
      const { termOf } = await import(new URL("page/lines.js", document.baseURI));
      return texts.map((text) => termOf(text, [text]));
    }"""
    for text, written in zip(texts, await tab.evaluate(script, texts), strict=True):
        ((term,),) = parse_where(written)
        assert (term.name, term.values[0].text) == (text, text)


async def test_a_filter_is_followed_live(single: ProcessCluster, visit) -> None:
    address = await stream_of(single, "live", [line("old", "warn")], partitions=2)
    tab = await visit(f"{address}?q=service!=mail&level=warning")
    await tab.get_by_role("button", name="Follow live").click()
    await tab.get_by_text("Live: new lines").wait_for()
    async with AsyncClient(address.split("/#")[0]) as log:
        others = [line("info"), line("mail", "ERROR", service="mail")]
        await log.produce("live@1", [*others, line("new", "FATAL")])
        await shows(tab, ".message", ["new", "old"])
        await tab.locator(".message").last.click()
        await tab.get_by_text("Paused while a line is open").wait_for()
        await log.produce("live", [line("newest", 50)])
    await counts(tab, 3)
    await shows(tab, ".message", ["new", "old"])
    await tab.locator(".message").last.click()
    await shows(tab, ".message", ["newest", "new", "old"])


async def test_mistakes_are_named_and_a_search_can_be_repeated(single, visit) -> None:
    old = line("old", at=int(time.time() * 1000) - HOUR_MS)
    address = await stream_of(single, "typos", [old, line("recent")])
    tab = await visit(address)
    for typed, said in (("oops", "expected NAME=VALUE"), ("servce=shop", "no field servce")):
        await tab.get_by_label("Filter").fill(typed)
        await tab.keyboard.press("Enter")
        await tab.get_by_text(said).wait_for()
    await tab.get_by_label("Filter").fill("")
    await tab.get_by_label("Range of time").select_option("Last 5 minutes")
    await shows(tab, ".message", ["recent"])
    async with AsyncClient(address.split("/#")[0]) as log:
        await log.produce("typos", [line("later")])
    await tab.get_by_role("button", name="Find").click()
    await shows(tab, ".message", ["later", "recent"])


async def test_the_view_and_the_columns_suit_the_records(single, visit) -> None:
    kinds = {
        "pino": (Record('{"level":30,"time":1,"msg":"hello"}'), "Log lines"),
        "handler": (Record("hello", headers={"level": "INFO", "logger": "shop"}), "Log lines"),
        "chat": (Record('{"user":"ann","message":"hello"}'), "Records"),
        "game": (Record('{"player":"hello","level":3}'), "Records"),
    }
    tab = await visit("about:blank")
    for name, (record, view) in kinds.items():
        await tab.goto(address := await stream_of(single, name, [record]))
        await shows(tab, "h1, .tabs [aria-current]", [name, view])
        await tab.locator("summary", has_text="hello").wait_for()
    await shows(tab, ".columns span", ["Offset", "Time", "Value"])
    await tab.goto(address.replace("game", "pino"))
    await tab.get_by_role("link", name="Records").click()
    await tab.get_by_label("Which records").select_option("query")
    await tab.get_by_label("By query", exact=True).fill("level=30")
    await tab.get_by_role("button", name="Find").click()
    await tab.get_by_text("The records are scanned instead").wait_for()
    await tab.get_by_role("button", name="Follow live").click()
    await tab.get_by_text("1 stream, in commit order").wait_for()
    await shows(tab, ".message", ["hello"])
    assert await tab.get_by_label("Filter").input_value() == "level=30"

    names = [*sum(SPELLINGS.values(), ()), *map(str, range(100)), "WARN", "constructor"]
    levels = "async (all) => all.map((await import('./page/lines.js')).levelOf)"
    expected = [(normalized_level(each) or "other").lower() for each in names]
    assert await tab.evaluate(levels, names) == expected


async def test_views_say_when_removed_records_are_missed(single: ProcessCluster, visit) -> None:
    now_ms = int(time.time() * 1000)
    lines = [line("up", at=now_ms - hours * HOUR_MS) for hours in (50, 3, 0, 0)]
    address = await stream_of(single, "trimmed", lines)
    async with AsyncClient(single.urls) as log:
        await log.trim("trimmed", 1)
    tab = await visit(f"{address}?from=-3d&to=-2d")
    note = tab.get_by_text("the records of trimmed before offset 1")
    for other in (f"{address}?by=time&q=-3d", address.replace("streams/", "log?streams=")):
        await note.wait_for()
        await tab.goto(f"{address}?from=-1h")
        await counts(tab, 2)
        assert not await note.count()
        await tab.goto(other)
    await note.wait_for()
    async with AsyncClient(single.urls) as log:
        await log.alter_stream("trimmed", {"retention.ms": "2d"})
    await tab.goto(f"{address}?from=-3d")
    await counts(tab, 3)
    await note.wait_for()
    await tab.goto(f"{address}?from=-1d")
    await note.wait_for(state="detached")


async def test_a_mistyped_filter_gets_a_hint(single: ProcessCluster, visit) -> None:
    tab = await visit(await stream_of(single, "mistyped", [line("a", req={"method": "POST"})]))
    for typed, cure in ("req.method=POST", "/req/method=POST"), ("level!==INFO", "level!=INFO"):
        await tab.get_by_label("Filter").fill(typed)
        await tab.get_by_role("button", name="Find").click()
        await tab.get_by_text(f"write {cure}").wait_for()


async def test_a_row_shows_its_exception_and_repeats_no_column(single: ProcessCluster, visit):
    frames = '  File "a.py", line 7, in pay\n    pay()\n' * 30
    traceback = f"Traceback (most recent call last):\n{frames}shop.Empty: no pears\n[SQL: SELECT]"
    rows = {
        f"2026-01-31 13:00:00,000 ERROR shop: failed\n{traceback}": "shop: failed",
        traceback: "shop.Empty: no pears",
        "[2026-01-31 17:30:00 +0530] [7] [ERROR] none": "[7] none",
        "ERROR [main] 2026-01-31 12:00:00,000 Cart - none": "[main] Cart - none",
        '::1 - - [31/Jan/2026:12:00:00 +0000] "GET /"': '::1 - - "GET /"',
        "ERROR:root:none": "root:none",
    }
    rows |= {each: each for each in ("ERROR rates rise", "2026-01-31 12:07:01 is the due date")}
    address = await stream_of(single, "shipped", [line(each, "ERROR", NOON_MS) for each in rows])
    tab = await visit(address)
    await shows(tab, ".message", [*reversed(rows.values())])
    assert "shop.Empty: no pears" in await tab.locator(".traceback").last.inner_text()
    await tab.locator(".message").last.click()
    await tab.locator("dd", has_text="13:00:00,000 ERROR shop: failed").wait_for()
    await shows(await visit(f"{address}?contains=ERROR:root"), ".message", ["ERROR:root:none"])


async def test_numbers_are_compared_and_a_text_is_excluded(single: ProcessCluster, visit) -> None:
    records = [line(f"m{n} {('known', 'new')[n % 2]}", ms=1000 * n) for n in range(6)]
    address = await stream_of(single, "slow", records)
    tab = await visit(address)
    await tab.get_by_label("Filter").fill("ms>2000")
    await tab.get_by_label("Without this text").fill("KNOWN")
    await tab.get_by_label("Ignore case").check()
    await tab.get_by_role("button", name="Find").click()
    await shows(tab, ".message", ["m5 new", "m3 new"])
    await counts(tab, 2)
    await shows(tab, ".top-values li > :is(.data, span:not(.share))", ["shop", "2"])
    await tab.get_by_role("button", name="Follow live").click()
    await tab.get_by_text("Live: new lines").wait_for()
    async with AsyncClient(address.split("/#")[0]) as log:
        await log.produce("slow", [line("m6 known", ms=6000), line("m7 new", ms=7000)])
    await shows(tab, ".message", ["m7 new", "m5 new", "m3 new"])
    await tab.get_by_label("Remove ms>2000").click()
    await shows(tab, ".message", ["m7 new", "m5 new", "m3 new", "m1 new"])
    for view in (f"{address}?show=records&", f"{address.split('#')[0]}#/log?streams=slow&"):
        await tab.goto(f"{view}excludes=new")
        await tab.get_by_text("m6 known").first.wait_for()
        assert await tab.locator(".records > li").count() == 4
        assert await tab.get_by_label("Without this text").input_value() == "new"


async def test_one_click_includes_values_of_the_other_type(single: ProcessCluster, visit) -> None:
    access = {"host": "web-1", "file": "access.log", "status": 500}
    records = [line("old", status="500")]
    records += [Record(json.dumps(access | {"message": text})) for text in ("new", "disk")]
    address = await stream_of(single, "mixed", records)
    tab = await visit(address)
    for mode in ("follow=1&", ""):
        await tab.goto(f"{address}?{mode}q=status=%22500%22+status<600")
        await tab.get_by_text("skipped values that are not stored as text").wait_for()
        await tab.get_by_role("button", name="Use status=500").click()
        await shows(tab, ".message", ["disk", "new", "old"])
        await shows(tab, ".mismatches", [])
    await tab.get_by_label("Without this text").fill("disk")
    await tab.get_by_label("Excluded text 2").fill("new")
    await tab.get_by_role("button", name="Find").click()
    await shows(tab, ".message", ["old"])
    assert "excludes=disk&excludes=new" in tab.url


async def test_phone_shows_lines_first_and_wide_tracebacks(single: ProcessCluster, visit) -> None:
    records = [line(f"failed\n{TRACEBACK}", "ERROR", **{"exception.type": "Timeout"})] * 9
    address = await stream_of(single, "narrow", records)
    tab = await visit(address, viewport={"width": 390, "height": 664})
    await counts(tab, 9)
    first = await tab.locator(".message").first.bounding_box()
    assert first["y"] < 500
    await tab.locator(".message").first.click()
    traceback = await tab.locator("dd", has_text="Traceback").bounding_box()
    assert traceback["width"] > 330
    await tab.get_by_role("button", name="Top values of exception.type").click()
    await shows(tab, ".top-values li > :is(.data, span:not(.share))", ["Timeout", "9"])
    await tab.get_by_role("button", name="Options").click()
    await tab.get_by_label("Lowest level").wait_for()
    assert await tab.evaluate("document.documentElement.scrollWidth") <= 390


async def test_top_values_offer_the_fields_of_rare_lines(single: ProcessCluster, visit) -> None:
    fields = {"exception.type": "Timeout", "client.address": "::1"}
    records = [line("failed", "ERROR", **fields), *[line("done", "INFO")] * 200]
    tab = await visit(await stream_of(single, "rare-fields", records))
    await counts(tab, 201)
    choice = tab.get_by_label("Top values of")
    assert {*fields} <= {*await choice.locator("option").all_text_contents()}
    for name, value in fields.items():
        await choice.select_option(name)
        await shows(tab, ".top-values li > .data", [value])
