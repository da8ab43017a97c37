"""Finding and following records in the web UI; their contents are always shown as plain text."""

from __future__ import annotations

import asyncio
import json
import re
from datetime import datetime
from pathlib import Path

from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, healthy_verdict
from support.nginx import documented, nginx
from support.waiting import DEADLINE_S

pytestmark = ONE_LOOP

MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>"


async def test_record_content_is_rendered_as_text(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("odd")
        await log.produce("odd", [Record(MARKUP, key=MARKUP, headers={MARKUP: MARKUP})])
        await log.produce("odd", '{"a": "' + MARKUP.replace('"', "") + '"}')
        await log.commit_offset("odd", "odd", 1)
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/odd/0")
    record = tab.locator(".record")
    assert await record.locator("pre").inner_text() == MARKUP
    assert await record.locator("dd", has_text="<img").count() == 2
    await tab.locator("summary").nth(1).click()
    await tab.locator("pre .text").wait_for()
    assert await tab.locator("main img, main script").count() == 0


async def test_records_are_found_in_every_way(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n2")) as log:
        await log.create_stream("orders")
        values = [
            f'{{"number": {n}, "user": "u{n % 3}", "id": 12345678901234567890}}' for n in range(120)
        ]
        await log.produce("orders", [Record(v, key=f"k{n}") for n, v in enumerate(values)])
        await log.produce("orders", bytes(range(256)), key="binary")
        await log.create_index("orders", "by-user", "value:/user")
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/orders")
    offsets = tab.locator(".offset")

    await offsets.first.wait_for()
    assert await offsets.first.inner_text() == "120"
    await tab.get_by_role("button", name="More").click()
    await tab.locator(".offset", has_text=re.compile("^21$")).wait_for()

    async def find(way: str, value: str, first: str, index: str | None = None) -> None:
        await tab.get_by_label("Which records").select_option(way)
        if index is not None:
            await tab.get_by_label("Index", exact=True).fill(index)
        await tab.get_by_label(way, exact=True).fill(value)
        await tab.get_by_role("button", name="Find").click()
        await tab.locator(f".offset:first-child >> nth=0 >> text=/^{first}$/").wait_for()

    await find("From offset", "42", "42")
    await find("By key", "k7", "7")
    await find("By index", "u1", "118", index="by-user")
    await find("From time", "2026-01-01T00:00:00", "0")

    await tab.locator("summary").first.click()
    await tab.get_by_text("12345678901234567890").last.wait_for()
    await tab.goto(f"{shared_cluster.url('n1')}/#/streams/orders/120")
    await tab.get_by_text("!\"#$%&'()*+,-./").wait_for()


async def test_records_are_found_by_query(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("logs")
        await log.create_index("logs", "service", "header:service")
        await log.create_index("logs", "code", "value:/code")
        for number in range(8):
            value, service = f'{{"code": {500 + number % 2}}}', ("a, b", "c")[number // 2 % 2]
            timestamp = "-1h" if number < 4 else None
            await log.produce("logs", value, headers={"service": service}, timestamp=timestamp)
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/logs")
    await tab.get_by_label("Which records").select_option("query")

    async def find(query: str, start: str = "") -> None:
        await tab.get_by_label("By query", exact=True).fill(query)
        await tab.get_by_label("From", exact=True).fill(start)
        await tab.get_by_role("button", name="Find").click()

    for query, start, found in (
        ('code=501 service="a, b",d', "", "5 1"),
        ('code=501 service="a, b",d', "-10m", "5"),
        ("code=501 service=c or code=500", "2020-01-01 00:00", "7 6 4 3 2 0"),
    ):
        await find(query, start)
        shown = "[...document.querySelectorAll('.offset')].map((each) => each.innerText).join(' ')"
        await tab.wait_for_function(f"(found) => {shown} === found", arg=found)
    await find("level=error")
    await tab.get_by_text("There is no index level. This stream has code, service.").wait_for()


async def test_a_stream_is_followed_as_it_grows(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("events")
        await log.produce("events", "before")
        tab = await visit(f"{shared_cluster.url('n1')}/#/streams/events")
        await tab.get_by_role("button", name="Follow live").click()
        await tab.get_by_text("before").wait_for()
        for word in ("one", "two"):
            await log.produce("events", word)
            await tab.locator("summary", has_text=word).wait_for()
        assert await tab.locator(".offset").all_inner_texts() == ["2", "1", "0"]


async def test_web_ui_works_under_a_proxys_path_prefix(
    shared_cluster: ProcessCluster, visit, tmp_path: Path
) -> None:
    await shared_cluster.leader()
    settings = documented().replace("server {", "server { access_log requests;")
    with nginx(tmp_path, settings, shared_cluster.urls) as url:
        async with AsyncClient(shared_cluster.url("n1")) as log:
            await log.create_stream("proxied")
            await log.produce("proxied", "before")
            tab = await visit(f"{url}/#/streams/proxied")
            await tab.get_by_role("button", name="Follow live").click()
            await tab.get_by_text("before").wait_for()
            await log.produce("proxied", "after")
            await tab.locator("summary", has_text="after").wait_for()
        await tab.goto(f"{url}/docs/runbooks/no-leader.md")
        await tab.get_by_role("navigation").get_by_role("link", name="Runbooks").click()
        await tab.wait_for_url(f"{url}/docs/runbooks.md")
    paths = re.findall(r'"[A-Z]+ (\S+)', (tmp_path / "requests").read_text())
    assert [path for path in paths if not path.startswith("/cute/")] == []


async def test_hidden_tab_makes_almost_no_requests(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    tab = await visit(shared_cluster.url("n1"))
    await healthy_verdict(
        tab, "All three nodes are healthy; one can fail without an outage."
    ).wait_for()
    await tab.evaluate(
        "Object.defineProperty(document, 'hidden', { value: true });"
        "document.dispatchEvent(new Event('visibilitychange'))"
    )
    await tab.wait_for_timeout(1_000)
    asked: list[str] = []
    tab.on("request", lambda request: asked.append(request.url))
    await tab.wait_for_timeout(4_000)
    assert not asked


async def test_many_streams_are_shown_in_global_order(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        for name in ("one-a", "one-b"):
            await log.create_stream(name)
        await log.produce("one-b", "oldest", key="k")
        await log.produce("one-a", [f"n{number}" for number in range(60)])
        tab = await visit(f"{shared_cluster.url('n1')}/#/log?streams=one-*")
        rows = tab.locator("summary")
        await tab.get_by_role("button", name="More").click()
        await rows.filter(has_text="oldest").wait_for()
        assert await rows.count() == 61
        assert "n59" in await rows.first.inner_text()
        await tab.get_by_label("Key").fill("k")
        await tab.get_by_role("button", name="Find").click()
        await rows.filter(has_text="n59").wait_for(state="detached")
        await tab.get_by_role("button", name="Follow live").click()
        await tab.get_by_text("Live: new records").wait_for()
        await log.produce("one-a", "newest", key="k")
        await rows.filter(has_text="newest").wait_for()
        assert ["one-a" in text for text in await rows.all_inner_texts()] == [True, False]


async def test_log_view_until_filters_by_record_timestamp(shared_cluster: ProcessCluster, visit):
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("timed")
        await log.produce("timed", "today")
        await log.produce("timed", "imported", timestamp="2025-01-31T12:00:00Z")
    tab = await visit(f"{shared_cluster.url('n1')}/#/log?streams=timed&until=2025-02-02")
    await tab.get_by_text("in commit order").wait_for()
    assert ["imported" in each for each in await tab.locator("summary").all_inner_texts()] == [True]


async def test_search_shows_its_progress(shared_cluster: ProcessCluster, visit) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("far")
        await log.produce("far", "wanted", key="k")
        for _ in range(45):
            await log.produce("far", "other")
        await log.lease("far", "far", member="somebody", ttl_ms=600_000)
    tab = await visit(f"{shared_cluster.url('n1')}/#/groups/far")
    await tab.get_by_text("somebody expires in ").wait_for()
    may_answer = asyncio.Event()

    async def entry_by_entry(route) -> None:
        """Cut the page after its first entry, as a long scan would; this one ends at once."""
        await may_answer.wait()
        response = await route.fetch()
        page = await response.json()
        records = [each for each in page["records"] if each["index"] == page["until"]]
        cut = {"records": records, "next": page["until"] - 1, "more": not records}
        await route.fulfill(response=response, json=page | cut)

    await tab.route(re.compile(r"/v1/log\?"), entry_by_entry)
    await tab.goto(f"{shared_cluster.url('n1')}/#/log?streams=far&key=k")
    await tab.get_by_text("Searching …").wait_for()
    may_answer.set()
    await tab.get_by_text("The search has paused").wait_for()
    assert "No retained record" not in await tab.inner_text("main")
    await tab.get_by_role("button", name="Continue searching").click()
    await tab.get_by_text("1 record in total.").wait_for()
    assert (await tab.inner_text(".columns")).split() == ["Index", "Stream", "Time", "Key", "Value"]
    await tab.goto(f"{shared_cluster.url('n1')}/#/streams/far?by=key&q=k")
    await tab.locator(".columns", has_text="Offset").wait_for()
    await tab.get_by_text("1 record in total.").wait_for()


async def test_a_timestamp_beyond_any_date_is_shown_as_a_number(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("nanoseconds")
        await log.produce("nanoseconds", Record("v", timestamp=1_700_000_000 * 10**9, offset=0))
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/nanoseconds")
    await tab.locator(".offset").click()
    await tab.locator("dd", has_text="1700000000000000000 ms").wait_for()


async def test_text_is_found_in_all_partitions_and_highlighted(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("lines", partitions=2)
        await log.create_index("lines", "k", "key")
        await log.produce("lines@1", "x" * 500 + f"müller {MARKUP}", key="a")
        await log.produce(
            "lines@0", [Record(r'{"user": "M\u00FCller"}', "a"), Record("Meier", "a")]
        )
        await log.produce("lines", [rb"at \\host\share", "=" * 150 + "end"])
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/lines")
    await tab.locator(".offset").first.wait_for()
    await tab.get_by_label("Text in the value").fill("MÜLLER")
    await tab.get_by_label("Ignore case").check()
    await tab.get_by_role("button", name="Find").click()
    await tab.get_by_text("2 records in total").wait_for()
    await tab.locator("mark").nth(1).wait_for()
    assert sorted(await tab.locator("mark").all_inner_texts()) == ["Müller", "müller"]
    for text in (r"\\host\share", "=" * 150):
        await tab.get_by_label("Text in the value").fill(text)
        await tab.get_by_role("button", name="Find").click()
        await tab.locator("mark", has_text=text).wait_for()
        assert await tab.locator("mark").all_inner_texts() == [text]
    address = f"{shared_cluster.url('n1')}/#/streams/lines?contains=%3Cimg"
    for way in ("by=query&q=k%3Da", "by=index&index=k&q=a", "by=key&q=a", "by=newest"):
        await tab.goto(f"{shared_cluster.url('n1')}/#/streams")
        await tab.goto(f"{address}&{way}")
        await tab.get_by_text("1 record in total").wait_for()
    await tab.locator("summary").click()
    assert await tab.locator("pre mark").inner_text() == "<img"
    await tab.get_by_role("button", name="Follow live").click()
    await tab.get_by_text("2 streams, in commit order").wait_for()
    assert await tab.locator("summary mark").all_inner_texts() == ["<img"]
    assert await tab.locator("main img, main script").count() == 0


async def test_a_row_shows_its_match_however_it_is_spelt(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    line = {"before": "ß😀" * 100, "message": f"Straße, ёжик {MARKUP} ΟΔΟΣ"}
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("spelt")
        await log.produce("spelt", [json.dumps(line), json.dumps(line, ensure_ascii=False)])
    address = f"{shared_cluster.url('n1')}/#/streams/spelt?ignore_case=1&contains="
    tab = await visit(address, viewport={"width": 1300, "height": 900})
    marks = tab.locator("summary mark")
    shown = "all => all.filter(m => m.getBoundingClientRect().right < 1250).map(m => m.textContent)"
    for text, mark in (("STRASSE", "Straße"), ("οδοσ", "ΟΔΟΣ"), ("ЁЖИК <img", "ёжик <img")):
        await tab.goto(address + text)
        async with asyncio.timeout(DEADLINE_S):  # the rows are drawn again while the page loads
            while await marks.evaluate_all(shown) != [mark, mark]:
                await asyncio.sleep(0.05)
    await tab.locator("summary").last.click()
    assert await tab.locator("pre mark").inner_text() == json.dumps("ёжик <img")[1:-1]
    assert await tab.locator("main img, main script").count() == 0


async def test_from_time_takes_a_span_and_leaves_out_older_records(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("mixed")
        await log.produce("mixed", [Record("word", timestamp=at) for at in [None, 10**12] * 60])
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/mixed")
    await tab.get_by_label("Which records").select_option("From time")
    await tab.get_by_label("From time", exact=True).fill("-1h")
    await tab.get_by_label("Text in the value").fill("word")
    await tab.get_by_role("button", name="Find").click()
    await tab.locator("mark").first.wait_for()
    await tab.get_by_role("button", name="More").click()
    await tab.get_by_text("60 records in total").wait_for()


async def test_first_page_continues_into_a_large_batch(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.produce("loaded", [f"bulk-{n} {'x' * 200}" for n in range(3000)], create=True)
        await log.produce("loaded", ["a", "b", "c"])
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/loaded")
    await tab.get_by_role("button", name="More").wait_for()
    assert "bulk-2960" in await tab.locator("main").inner_text()


async def test_backdated_record_shows_its_append_time(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.url("n1")) as log:
        receipt = await log.produce("backdated", "x", timestamp="2020-01-01T00:00Z", create=True)
    tab = await visit(f"{shared_cluster.url('n1')}/#/streams/backdated/0")
    appended = await tab.locator("dt:text-is('Appended') + dd small").inner_text()
    assert round(datetime.fromisoformat(appended).timestamp() * 1000) == receipt.timestamp


async def test_polls_at_the_same_instant_give_no_rate(
    shared_cluster: ProcessCluster, visit
) -> None:
    await shared_cluster.leader()
    tab = await visit("about:blank")
    await tab.add_init_script("window.instant = 0; performance.now = () => window.instant")
    row = tab.get_by_role("row").filter(has_text="simultaneous")
    async with AsyncClient(shared_cluster.url("n1")) as log:
        await log.create_stream("simultaneous")
        await tab.goto(f"{shared_cluster.url('n1')}/#/streams")
        await row.wait_for()
        await log.produce("simultaneous", ["x"] * 70)
    await row.get_by_text("70", exact=True).wait_for()
    assert await row.locator("polyline").get_attribute("points") == ""
    await tab.evaluate("window.instant = 2000")
    await row.get_by_text("35/s").wait_for()
