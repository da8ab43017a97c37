"""Take the manual's screenshots: the web UI on a busy cluster, and a drill's report.

    python -m benchmarks.screenshots [--minutes 5]

The charts need some minutes of history. Needs Chromium, and an idle machine: the command names each
picture that shows a cluster that is not healthy.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import logging
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.browser import chromium, missing
from support.command import start_cute
from support.shop_logs import shop_lines

DOCS: Final = Path(__file__).parents[2] / "docs"
WIDE: Final = {"width": 1320, "height": 880}
NARROW: Final = {"width": 390, "height": 844}
DRILL: Final = {"width": 1160, "height": 450}
VIEWS: Final = (
    ("cluster", "", "light", WIDE),
    ("cluster-dark", "", "dark", WIDE),
    ("cluster-narrow", "", "dark", NARROW),
    ("streams", "streams", "light", WIDE),
    ("record", "streams/orders/4021", "light", WIDE),
    ("lines", "streams/logs?level=warning&q=service!=mail&to=-65m", "light", WIDE),
    ("groups", "groups", "dark", WIDE),
    ("indexes", "indexes", "light", WIDE),
    ("events", "events", "dark", WIDE),
)
TROUBLE: Final = "header:has(.dot.warn, .dot.bad), ol.lines li:has(.warn, .bad)"
"""The selector of a verdict that is not healthy, and of warnings among the events."""
CLICKS: Final = ("clicks@0", "clicks@1", "clicks@2")
"""The partitions of the sample topic."""
SETTLED_MS: Final = 20_000
"""The wait before a screenshot: growth rates appear only after the UI's second poll."""


async def work(log: AsyncClient, urls: list[str]) -> None:
    """Create sample streams, and keep writing to and consuming them until cancelled."""
    settings: dict[str, dict[str, str]] = {
        "invoices": {"immutable": "true"},
        "mails.dead": {},
        "orders": {"retention.ms": "30d"},
        "users": {"cleanup.policy": "compact"},
    }
    for name, config in settings.items():
        await log.create_stream(name, config)
    await log.create_stream("clicks", {"retention.bytes": "10GiB"}, partitions=len(CLICKS))
    await log.create_index("orders", "by-user", "value:/user")
    await log.create_index("users", "by-city", "value:/city")
    async with asyncio.TaskGroup() as group:
        group.create_task(fill(log, "orders", order, 12, 0.3))
        for partition in CLICKS:
            group.create_task(fill(log, partition, lambda n: f"GET /products/{n % 400}", 40, 0.3))
            group.create_task(read_on(log, "reports", partition, 3000))
        group.create_task(fill(log, "invoices", order, 1, 1.5))
        group.create_task(fill(log, "users", lambda _: '{"city": "Porto"}', 1, 4))
        group.create_task(send_mails(log))
        group.create_task(read_on(log, "billing", "orders", 3))
        for _ in range(6):  # each client keeps to one follower
            group.create_task(read_from_followers(urls))


async def append_lines(log: AsyncClient) -> None:
    now_ms = int(time.time() * 1000)
    lines = list(shop_lines(200_000, now_ms - 3 * 3_600_000, now_ms))
    for first in range(0, len(lines), 1000):
        await log.produce("logs", lines[first : first + 1000], create=True)


def order(number: int) -> str:
    items = [{"sku": f"A-{number * 7 % 1000:03}", "count": number % 4 + 1}]
    user = ("alice", "bob", "carol", "dave")[number % 4]
    return json.dumps({"order": 100_000 + number, "user": user, "items": items, "paid": True})


def headers(number: int) -> dict[str, str]:
    kind = ("Placed", "Paid", "Shipped")[number % 3]
    return {"type": kind, "shop": ("north", "south")[number % 2]}


async def send_mails(log: AsyncClient) -> None:
    """Work on a job for each invoice, and fail some, so that there are dead letters."""
    async with log.work("invoices", group="mailers", attempts=1, dead_letters="mails.dead") as jobs:
        async for job in jobs:
            with job:
                if job.record.offset % 40 == 7:
                    raise ValueError("no such address")


async def fill(
    log: AsyncClient, stream: str, make: Callable[[int], str], count: int, pause_s: float
) -> None:
    number = 0
    while True:
        numbers = range(number, number := number + count)
        await log.produce(stream, [Record(make(n), f"c{n % 97}", headers(n)) for n in numbers])
        await asyncio.sleep(pause_s * random.uniform(0.4, 1.6))


async def read_on(log: AsyncClient, group: str, stream: str, behind: int) -> None:
    while True:
        info = await log.stream(stream)
        await log.commit_offset(group, stream, max(0, info.high_watermark - behind))
        await asyncio.sleep(2)


async def read_from_followers(urls: list[str]) -> None:
    async with AsyncClient(urls, read_from="followers") as log:
        while True:
            await log.read("orders", limit=20, order="desc")
            await asyncio.sleep(0.1 * random.uniform(0.4, 1.6))


async def check_health(tab: Any, name: str) -> None:
    """Warn if the page shows a finding or a warning, as it does on a busy machine."""
    if await tab.locator(TROUBLE).count():
        print(f"{name}.webp shows a finding or a warning: retake it on an idle machine")


async def take(
    browser: Any, url: str, name: str, colours: str, size: dict[str, int], wait_ms: int = 0
) -> None:
    context = await browser.new_context(viewport=size, color_scheme=colours)
    tab = await context.new_page()
    await tab.goto(url)
    await tab.wait_for_timeout(wait_ms)
    # A third of what the same picture takes as PNG, which is all that playwright offers.
    devtools = await context.new_cdp_session(tab)
    options = {"format": "webp", "quality": 80}
    picture = await devtools.send("Page.captureScreenshot", options)
    (DOCS / f"{name}.webp").write_bytes(base64.b64decode(picture["data"]))
    await check_health(tab, name)
    await context.close()


async def drill(browser: Any, folder: Path) -> None:
    page = folder / "drill.html"
    options = ("--for", "40s", "--seed", "1", "--html", str(page))
    await (await start_cute("drill", *options)).communicate()
    await take(browser, page.as_uri(), "drill", "light", DRILL)


async def main(minutes: float) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with (
            ProcessCluster.running(Path(folder)) as nodes,
            AsyncClient(nodes.urls) as log,
            asyncio.TaskGroup() as tasks,
        ):
            working = tasks.create_task(work(log, nodes.urls))
            await asyncio.sleep(minutes * 60)
            async with chromium() as browser:
                for name, path, colours, size in VIEWS:
                    if name == "lines":  # any earlier, this burst would flatten the charts
                        await append_lines(log)
                    url = f"{nodes.urls[0]}/#/{path}"
                    await take(browser, url, f"page/{name}", colours, size, SETTLED_MS)
            working.cancel()
        async with chromium() as browser:
            await drill(browser, Path(folder))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="of work before the first picture")
    arguments = parser.parse_args()
    reason = missing()
    if reason is not None:
        parser.error(reason)
    logging.disable(logging.ERROR)  # the failed jobs are intended
    asyncio.run(main(arguments.minutes))
