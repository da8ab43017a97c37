"""The cost of reading a time range, and the time until the web UI shows a large stream's lines."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Any

from benchmarks.tools.processes import cpu_s
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from support.browser import chromium, missing
from support.shop_logs import shop_lines

LINE_MS = 20
RANGE_MS = 600_000
RATIO_MAX = 2.0
FIRST_LINES_S_MAX = 1.0
REPEATS = 5
CPU, WALL = "node CPU, ms", "ms"
VIEWS = {
    "no filter": "long",
    "two fields": "long?q=level%3DERROR+service%3Dmail",
    "the last hour": "long?from=-1h",
    "a stream of one line": "tiny",
}


async def log_view(trial: Trial, lines: int = 5_000_000, rounds: int = 5) -> None:
    """Compare reading ten minutes of log lines from a long stream and from one a tenth as long.

    There is one node, and the streams have 50 lines per second. The first read by time builds the
    time index, and is reported separately. Then Chromium opens the log view with an empty cache,
    and the time until its first lines appear is measured.
    """
    async with cute_cluster(trial.folder, 1) as cluster:
        node, end_ms = await cluster.leader(), int(time.time() * 1000)
        async with AsyncClient(node.place.http, timeout=600) as log:
            await log.produce("tiny", [*shop_lines(1, end_ms, end_ms)], create=True)
            sizes = {"short": lines // 10, "long": lines}
            for stream, size in sizes.items():
                records = shop_lines(size, end_ms - size * LINE_MS, end_ms)
                while batch := [*islice(records, 1_000)]:
                    await log.produce(stream, batch, create=True)

            async def measure(row: str, run: Callable[[], Awaitable[Any]], repeats: int) -> float:
                before_s, began = cpu_s(node.process.pid), time.perf_counter()
                for _ in range(repeats):
                    trial.expect(bool(await run()), f"{row}: no result")
                used_ms = 1000 * (cpu_s(node.process.pid) - before_s) / repeats
                trial.note(
                    row, {CPU: used_ms, WALL: 1000 * (time.perf_counter() - began) / repeats}
                )
                return used_ms

            ways = {
                stream: _ways(log, stream, end_ms - size * LINE_MS * 9 // 10)
                for stream, size in sizes.items()
            }
            for stream in sizes:
                await measure(f"first read, {stream}", ways[stream]["read"], 1)
            await _until_idle(node.process.pid)
            for name in ways["long"]:
                costs: dict[str, list[float]] = {stream: [] for stream in sizes}
                for stream in [*sizes] * rounds:
                    costs[stream].append(
                        await measure(f"{name}, {stream}", ways[stream][name], REPEATS)
                    )
                short, long = (statistics.median(each) for each in costs.values())
                trial.expect(long <= RATIO_MAX * max(short, 5), f"{name}: more than twice the cost")
        await _open_views(trial, node.place.http, rounds)


def _ways(log: AsyncClient, stream: str, start_ms: int) -> dict[str, Callable[[], Awaitable[Any]]]:
    times = {"from_time": start_ms, "to_time": start_ms + RANGE_MS}
    some = times | {"where": "level=WARNING service=search"}

    async def read(**options: Any) -> list[Any]:
        return [each async for each in log.read_iter(stream, **options)]

    return {
        "read": lambda: read(**times),
        "filter, newest first": lambda: read(order="desc", **some),
        "search": lambda: log.query(stream, **some),
        "pattern": lambda: log.read_log(f"{stream}*", **some),
        "count": lambda: log.count(stream, step="1m", by="level", **times),
    }


async def _until_idle(pid: int) -> None:
    """Wait until the node's CPU use drops, which shows that its background indexing is done."""
    before_s = -1.0
    while (now_s := cpu_s(pid)) - before_s > 0.1:
        before_s = now_s
        await asyncio.sleep(1)


async def _open_views(trial: Trial, url: str, rounds: int) -> None:
    if reason := missing():
        trial.remark(f"The web UI was not measured: {reason}.")
        return
    async with chromium() as browser:
        took_s: dict[str, list[float]] = {name: [] for name in VIEWS}
        for _ in range(rounds):
            for name, path in VIEWS.items():
                context = await browser.new_context()
                tab = await context.new_page()
                began = time.perf_counter()
                await tab.goto(f"{url}/#/streams/{path}", wait_until="commit")
                await tab.wait_for_function("() => document.querySelector('.log-lines .message')")
                took_s[name].append(time.perf_counter() - began)
                trial.note(f"first lines in the web UI, {name}", {WALL: 1000 * took_s[name][-1]})
                await context.close()
    for name, times in took_s.items():
        is_fast = statistics.median(times) <= FIRST_LINES_S_MAX
        trial.expect(is_fast, f"{name}: the first lines take more than a second")
