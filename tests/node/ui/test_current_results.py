"""Lists, counts, charts and downloads agree with each other, and with the stored records."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from support.browser import ONE_LOOP, shows
from support.dead_letters import fail_jobs

pytestmark = ONE_LOOP

VALUES = ".records summary > .key + .data"
TOTAL = ".histogram[aria-busy=false] figcaption > b"
MINUTE_MS = 60_000
DOTS = """(canvas) => {
  const { width, height } = canvas;
  const { data } = canvas.getContext("2d").getImageData(0, 0, width, height);
  const isInk = (x, y) => data[4 * (y * width + x) + 3] > 128;
  const isDot = (x, y) => [0, 1, 2].every((dx) => [0, 1, 2].every((dy) => isInk(x + dx, y + dy)));
  const rows = [...Array(height - 30).keys()];
  const columns = [...Array(width - 2).keys()].map((x) => x > 60 && rows.some((y) => isDot(x, y)));
  return columns.filter((has, x) => has && !columns[x - 1]).length;
}"""


def line(message: str, at: int | None = None, **fields: Any) -> Record:
    return Record.with_json({"service": "shop", "message": message, **fields}, timestamp=at)


async def download(tab: Any) -> list[dict[str, Any]]:
    async with tab.expect_download() as started:
        await tab.get_by_role("button", name="Download as JSON lines").click()
    file = Path(await (await started.value).path())
    return [*map(json.loads, (await asyncio.to_thread(file.read_bytes)).splitlines())]


async def test_trimmed_records_leave_the_list(url: str, log: AsyncClient, visit) -> None:
    await log.create_stream("brief", partitions=2)
    await log.produce("brief@1", ["a", "b", "c"])
    tab = await visit(f"{url}/#/streams/brief@1")
    await shows(tab, VALUES, ["c", "b", "a"])
    await tab.get_by_role("button", name="Trim").click()
    await tab.get_by_role("spinbutton").fill("1")
    await tab.get_by_role("button", name="Remove 1 record").click()
    await shows(tab, VALUES, ["c", "b"])
    await log.trim("brief@1", 3)
    await tab.get_by_text("No records", exact=True).wait_for()
    assert await tab.get_by_role("button", name="Download").count() == 0


async def test_rare_appends_are_drawn_as_points(url: str, visit) -> None:
    now_ms = int(time.time() * 1000)

    async def with_three_appends(route: Any) -> None:
        samples = [
            {"at": now_ms - 2000 * age, "records_per_s": 0, "reads_per_s": 0}
            | dict.fromkeys(
                ["append_p50_ms", "append_p99_ms", "fsync_p99_ms"],
                7 if age in (20, 25, 30) else None,
            )
            for age in range(60, 0, -1)
        ]
        report = await (await route.fetch()).json()
        is_first = route.request.url.endswith("since=0")
        await route.fulfill(json=report | {"samples": samples if is_first else []})

    tab = await visit(f"{url}/#/streams")
    await tab.route("**/v1/cluster/members/*", with_three_appends)
    await tab.get_by_role("link", name="Cluster").click()
    for title, figure in ("Append latency", "median 7 ms"), ("fsync", "n1 7 ms"):
        chart = tab.locator(".chart", has_text=title)
        await chart.get_by_text(figure).wait_for()
        await chart.get_by_text("last at").wait_for()
        canvas = await chart.locator("canvas").element_handle()
        await tab.wait_for_function(f"(canvas) => ({DOTS})(canvas) === 3", arg=canvas)
    await tab.unroute_all(behavior="ignoreErrors")


async def test_live_lines_keep_to_their_range(url: str, log: AsyncClient, visit) -> None:
    now_ms = int(time.time() * 1000)
    await log.produce("quiet", [line("old", now_ms - 20 * MINUTE_MS)], create=True)
    tab = await visit(f"{url}/#/streams/quiet?from=-15m&follow=1")
    await shows(tab, TOTAL, ["no lines"])
    await tab.get_by_text("Nothing so far").wait_for()

    await log.produce("quiet", [line(str(number)) for number in range(400)])
    await shows(tab, TOTAL, ["400 lines"])
    assert [each["offset"] for each in await download(tab)] == [*range(1, 401)]


async def test_live_line_leaves_the_list_with_its_range(url: str, log: AsyncClient, visit) -> None:
    now_ms = int(time.time() * 1000)
    lines = [line("leaves", now_ms - 10 * MINUTE_MS), line("stays", now_ms)]
    await log.produce("ageing", lines, create=True)
    tab = await visit(f"{url}/#/streams/ageing?from=-15m&follow=1")
    await shows(tab, ".message", ["stays", "leaves"])
    # Ten minutes pass for the node, and an hour for the browser.
    await tab.route(
        "**/v1/log?*", lambda route: route.continue_(url=route.request.url.replace("-15m", "-5m"))
    )
    await tab.clock.set_system_time(time.time() + 3600)
    await shows(tab, ".message", ["stays"])


@pytest.mark.parametrize("view", ["streams/NAME?", "log?streams=NAME&"])
async def test_download_of_a_cut_live_list_says_so(url, log: AsyncClient, visit, view) -> None:
    name = f"busy-{view[:3]}"
    await log.produce(name, "first", create=True)
    tab = await visit(f"{url}/#/{view.replace('NAME', name)}follow=1")
    await tab.locator("summary", has_text="first").wait_for()
    await log.produce(name, [*["x"] * 399, "last"])
    await tab.locator("summary", has_text="last").wait_for()
    count = len(await download(tab))
    await tab.get_by_text(f"The file has only the {count} records that are listed.").wait_for()


async def test_download_from_a_topic_is_in_commit_order(url: str, log: AsyncClient, visit) -> None:
    now_ms = int(time.time() * 1000)
    await log.create_stream("rates", partitions=2)
    await log.create_index("rates", "kind", "value:/of/kind")
    for number in range(4):  # each batch has earlier times than the one before
        values = [{"n": 600 * number + at, "of": {"kind": "ab"[at % 2]}} for at in range(600)]
        batch = [Record.with_json(each, timestamp=now_ms - number) for each in values]
        await log.produce(f"rates@{number % 2}", batch)
    even = [*range(0, 2400, 2)]
    for search, expected in {
        "by=query&q=kind%3Da": even,
        "by=query&q=kind%3Da&order=asc": even,
        "show=lines&q=kind%3Da": even,
        "by=index&index=kind&q=a": even,
        "contains=%22a%22": even,
        f"by=time&q={now_ms - 1}": [*range(1200)],
        f"by=query&q=kind%3Da&to={now_ms}": even[300:],
    }.items():
        tab = await visit(f"{url}/#/streams/rates?{search}")
        assert [json.loads(each["value"])["n"] for each in await download(tab)] == expected, search
        await tab.close()

    await log.drop_index("rates@1", "kind")
    tab = await visit(f"{url}/#/streams/rates?by=query&q=kind%3Da")
    assert [json.loads(each["value"])["n"] for each in await download(tab)] == even


@pytest.mark.parametrize(
    ("field", "levels"),
    [("severity", ["INFO", "Warn", "error"]), ("PRIORITY", ["6", 4, "3"])],
)
async def test_level_is_selected_in_the_field_that_has_it(url, log, visit, field, levels) -> None:
    lines = [line(f"m{number}", **{field: level}) for number, level in enumerate(levels)]
    await log.produce(field, lines, create=True)
    tab = await visit(f"{url}/#/streams/{field}?q=message%3Dm0+or+service%3Dshop")
    await tab.get_by_label("Lowest level").select_option("warning")
    await shows(tab, ".message", ["m2", "m1"])
    await shows(tab, TOTAL, ["2 lines"])
    await tab.get_by_role("button", name="Follow live").click()
    await tab.get_by_text("Live: new lines").wait_for()
    await shows(tab, ".message", ["m2", "m1"])
    await tab.get_by_label("Filter").fill("oops")
    await tab.get_by_role("button", name="Find").click()
    await tab.get_by_text("expected NAME=VALUE").wait_for()


async def test_phone_shows_the_whole_column_of_dead_letters(url, log: AsyncClient, visit) -> None:
    await fail_jobs(log, "a", stream="invoice-reminders", dead="invoice-reminders.dead")
    await log.produce("invoice-reminders", ["b"] * 1200)
    tab = await visit(f"{url}/#/groups", viewport={"width": 360, "height": 740})
    await tab.get_by_role("link", name="1 in invoice-reminders.dead").wait_for()
    assert await tab.locator(".scroll").evaluate("(box) => box.scrollWidth - box.clientWidth") == 0
