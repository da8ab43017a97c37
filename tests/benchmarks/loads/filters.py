"""Benchmarks of filters and counts on log lines, compared with jq, grep and DuckDB."""

from __future__ import annotations

import asyncio
import os
import re
import resource
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from itertools import count, islice
from pathlib import Path
from random import Random

import duckdb
import msgspec

from benchmarks.tools.calls import BATCH_RECORDS, latencies, probe
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record

START_MS, LINE_MS = 1_769_860_800_000, 18
SERVICES = ["shop", "pay", "mail", "auth", "search", "stock", "ship", "web"]
LEVEL = re.compile(r"\b(?:(error|fatal|severe)|(warn|warning))\b", re.IGNORECASE)
WHERE = "level=ERROR service=shop"
JQ_RATIO_MAX, DUCKDB_RATIO_MAX, RANGE_RATIO_MAX, P99_RATIO_MAX = 0.25, 3, 2, 2
COMPARISON_RATIO_MAX = 1.3
"""The CPU time of a comparison, relative to an equality that selects the same records."""
RANGE_READS = 5
IDLE_S = 0.02
"""CPU time per second below which a node counts as idle."""
ALONE, BESIDE = "appends alone", "appends beside four scans"

Method = Callable[[], Awaitable[object]]


async def filters(
    trial: Trial,
    lines: int = 5_000_000,
    logs: str = "",
    compression: str = "none",
    rounds: int = 3,
    seconds: float = 5.0,
    rate: float = 200.0,
) -> None:
    """Measure filtering JSON log lines by two fields, and counting them by minute and level.

    There is one node, and no index. The messages come from the files `*.log` in the folder `logs`,
    or else are generated. CPU time covers the node and the Python client; jq, `grep -F` and
    single-threaded DuckDB read the same lines from an uncompressed file. The benchmark also
    compares reading ten minutes from this stream and from one a tenth as long, and the latency of
    1 KB appends with and without four concurrent scans. Lastly, on a fifth as many lines of an
    access log, it compares `>=` with an equality, and `excludes` with `contains`.
    """
    path = trial.folder / "lines.jsonl"
    async with cute_cluster(trial.folder, 1) as cluster:
        node = await cluster.leader()
        async with AsyncClient(node.place.http, timeout=600) as log:
            await _fill(log, path, islice(_lines(logs), lines), lines, compression)
            trial.remark(f"A line has {path.stat().st_size / lines:.0f} bytes on average.")
            cpu_s = partial(_cpu_s, node.process.pid)
            await _ranges(trial, log, cpu_s, lines, rounds)
            await _beside_appends(trial, log, rounds, seconds, rate)
            await _compare(trial, _methods(log, path), cpu_s, lines, rounds)
            await _operators(trial, log, cpu_s, lines // 5, rounds)


def _lines(logs: str) -> Iterator[Record]:
    random = Random(1)
    texts = [
        (path.stem, line)
        for path in (sorted(Path(logs).rglob("*.log")) if logs else ())
        for line in path.read_text(errors="replace").splitlines()
    ]
    assert texts or not logs, f"{logs} has no lines"
    words = ["info"] * 88 + ["warning"] * 7 + ["error"] * 5
    texts = texts or [
        (
            "app",
            f"{random.choice(words)}: GET /orders/{n} took {n % 900} ms"
            + ' "again"' * (n % 30 == 0),
        )
        for n in range(30_000)
    ]
    levels = {text: LEVEL.search(text) for _, text in texts}
    for ms in count(START_MS, LINE_MS):
        logger, message = random.choice(texts)
        found = levels[message]
        fields = {
            "time": datetime.fromtimestamp(ms / 1000, UTC),
            "level": "INFO" if found is None else "ERROR" if found[1] else "WARNING",
            "logger": logger,
            "service": random.choice(SERVICES),
            "message": message,
            "host.name": f"web-{ms % 19}",
            "trace_id": f"{random.getrandbits(128):032x}",
        }
        yield Record(msgspec.json.encode(fields), timestamp=ms)


async def _fill(
    log: AsyncClient, path: Path, records: Iterator[Record], lines: int, compression: str
) -> None:
    for name in ("logs", "tenth"):
        await log.create_stream(name, {"compression.type": compression})
    with path.open("wb") as file:
        for first in range(0, lines, BATCH_RECORDS):
            batch = [*islice(records, BATCH_RECORDS)]
            file.writelines([each.value + b"\n" for each in batch])
            for name in ("logs", "tenth")[: 2 if first < lines // 10 else 1]:
                await log.produce(name, batch)
    await asyncio.to_thread(os.sync)


def _cpu_s(node: int) -> float:
    """Return the CPU time of the node, of this process, and of the programs that it has run."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    threads = Path(f"/proc/{node}/task").glob("*/schedstat")
    node_ns = sum(int(each.read_text().split()[0]) for each in threads)
    return node_ns / 1e9 + time.process_time() + children.ru_utime + children.ru_stime


def _methods(log: AsyncClient, path: Path) -> dict[str, dict[str, Method]]:
    """Return the tools to compare, by query and name. All but grep must give the same result."""
    offline = {"autoinstall_known_extensions": False, "autoload_known_extensions": False}
    database = duckdb.connect(config={"threads": 1, **offline})
    columns = "{time: 'VARCHAR', level: 'VARCHAR', service: 'VARCHAR'}"
    table = f"read_json(?, format = 'newline_delimited', columns = {columns})"
    found = "level = 'ERROR' AND service = 'shop'"

    def run(*command: str) -> list[bytes]:
        variables = os.environ | {"LC_ALL": "C"}
        done = subprocess.run([*command, path], capture_output=True, env=variables, check=True)
        return done.stdout.splitlines()

    def sql(text: str) -> list[int]:
        return sorted(number for (number,) in database.execute(text, [str(path)]).fetchall())

    async def total(pages: object) -> list[int]:
        return [sum([len(page.records) async for page in pages])]

    async def counted() -> list[int]:
        counts = await log.count("logs", step="1m", by="level")
        return sorted(each.records for each in counts.entries)

    def apart(job: Callable[[], object]) -> Method:
        return partial(asyncio.to_thread, job)

    select = 'select(.level == "ERROR" and .service == "shop")'
    return {
        "filter": {
            "read": lambda: total(log.read_pages("logs", where=WHERE)),
            "search": lambda: total(log.query_pages("logs", where=WHERE, limit=1000)),
            "jq": apart(lambda: [len(run("jq", "-c", select))]),
            "DuckDB": apart(lambda: sql(f"SELECT count(*) FROM {table} WHERE {found}")),
            "grep -F": apart(lambda: run("grep", "-F", '"level":"ERROR"') and None),
        },
        "counts": {
            "count": counted,
            "jq": apart(lambda: sorted(Counter(run("jq", "-r", ".time[:16] + .level")).values())),
            "DuckDB": apart(lambda: sql(f"SELECT count(*) FROM {table} GROUP BY time[:16], level")),
        },
    }


async def _compare(
    trial: Trial,
    questions: dict[str, dict[str, Method]],
    cpu_s: Callable[[], float],
    lines: int,
    rounds: int,
) -> None:
    for question, methods in questions.items():
        answers, costs = [], {name: [] for name in methods}
        for _ in range(rounds):
            for name, method in methods.items():
                before_s = cpu_s()
                answers.append(await method())
                costs[name].append(1e6 * (cpu_s() - before_s) / lines)
                trial.note(f"{question}: {name}", {"µs of CPU per line": costs[name][-1]})
        agree = all(each in (answers[0], None) for each in answers)
        trial.expect(agree, f"the methods disagree on the {question}")
        for name in ("read", "search", "count"):
            for other, bound in (("jq", JQ_RATIO_MAX), ("DuckDB", DUCKDB_RATIO_MAX)):
                if name in costs:
                    pairs = zip(costs[name], costs[other], strict=True)
                    ratio = statistics.median(ours / theirs for ours, theirs in pairs)
                    trial.note(f"{name} / {other}", {"ratio": ratio, "bound": bound})
                    trial.expect(ratio <= bound, f"{name} exceeds {bound} times {other}")


def _requests() -> Iterator[Record]:
    random = Random(1)
    while True:
        status = 500 if random.random() < 0.01 else random.choice([200, 200, 200, 304, 404])
        fields = {
            "service": random.choice(SERVICES),
            "path": f"/orders/{random.randrange(10_000)}",
            "status": status,
            "response": {"status": status},
            "ms": random.randrange(3000),
            "message": "request failed" if status == 500 else "request served",
            "trace_id": f"{random.getrandbits(128):032x}",
        }
        yield Record(msgspec.json.encode(fields))


async def _operators(
    trial: Trial, log: AsyncClient, cpu_s: Callable[[], float], lines: int, rounds: int
) -> None:
    """Compare pairs of filters that select the same records."""
    records = islice(_requests(), lines)
    while batch := [*islice(records, BATCH_RECORDS)]:
        await log.produce("requests", batch, create=True)

    async def read(**options: str) -> int:
        return sum([len(page.records) async for page in log.read_pages("requests", **options)])

    async def counted(**options: str) -> int:
        return (await log.count("requests", **options)).total

    pairs = [
        *[
            (method, {"where": f"{name}=500"}, {"where": f"{name}>=500"})
            for method, name in ((read, "status"), (counted, "status"), (read, "/response/status"))
        ],
        (read, {"contains": "failed"}, {"excludes": "served"}),
    ]
    for method, *filters in pairs:
        names = [
            f"{method.__name__} {key} {text}" for each in filters for key, text in each.items()
        ]
        ratios, totals = [], set()
        for _ in range(rounds):
            costs = []
            for name, options in zip(names, filters, strict=True):
                before_s = cpu_s()
                totals.add(await method(**options))
                costs.append(1e6 * (cpu_s() - before_s) / lines)
                trial.note(name, {"µs of CPU per line": costs[-1]})
            ratios.append(costs[1] / costs[0])
        trial.expect(len(totals) == 1, f"{names[1]} selects other records than {names[0]}")
        if "where" in filters[0]:
            ratio, bound = statistics.median(ratios), COMPARISON_RATIO_MAX
            trial.note(f"{names[1]} / equality", {"ratio": ratio, "bound": bound})
            trial.expect(ratio <= bound, f"{names[1]} exceeds {bound} times an equality")


async def _ranges(
    trial: Trial, log: AsyncClient, cpu_s: Callable[[], float], lines: int, rounds: int
) -> None:
    async def read(stream: str, **times: int) -> None:
        await log.read(stream, where=WHERE, limit=lines, **times)

    for stream, size in (("logs", lines), ("tenth", lines // 10)):
        first, before_s = START_MS + size // 2 * LINE_MS, cpu_s()
        await read(stream, from_time=first, to_time=first + 1)
        for _ in range(60):  # the node learns the times of its blocks, partly in the background
            idle_s = cpu_s()
            await asyncio.sleep(1)
            if cpu_s() - idle_s < IDLE_S:
                break
        trial.note(f"first read by time of `{stream}`", {"ms of CPU": 1000 * (cpu_s() - before_s)})
    for name, method in (("read", read), ("count", partial(log.count, step="1m", by="level"))):
        ratios = []
        for _ in range(rounds):
            costs = []
            for stream, size in (("logs", lines), ("tenth", lines // 10)):
                first, before_s = START_MS + size // 2 * LINE_MS, cpu_s()
                span_ms = min(600_000, lines // 20 * LINE_MS)
                for _ in range(RANGE_READS):
                    await method(stream, from_time=first, to_time=first + span_ms)
                costs.append(1000 * (cpu_s() - before_s) / RANGE_READS)
                trial.note(f"{name} of ten minutes of `{stream}`", {"ms of CPU": costs[-1]})
            ratios.append(costs[0] / costs[1])
        ratio = statistics.median(ratios)
        trial.note(
            f"{name} of ten minutes / in a tenth", {"ratio": ratio, "bound": RANGE_RATIO_MAX}
        )
        trial.expect(ratio <= RANGE_RATIO_MAX, f"the {name} of ten minutes depends on the stream")


async def _beside_appends(
    trial: Trial, log: AsyncClient, rounds: int, seconds: float, rate: float
) -> None:
    append, ratios = await probe(log), []
    rare = "level=ERROR service=nobody,none"  # no results to decode here, where appends are timed
    scans = [
        lambda: log.read("logs", where=rare),
        lambda: log.query("logs", where=rare),
        *[lambda: log.count("logs", step="1m", by="level")] * 2,
    ]

    async def appends(name: str) -> float:
        taken, began = [], time.monotonic()

        async def one(due: float) -> None:
            await append()
            taken.append(time.monotonic() - due)

        async with asyncio.TaskGroup() as group:
            for number in range(int(seconds * rate)):
                await asyncio.sleep((due := began + number / rate) - time.monotonic())
                group.create_task(one(due))
        trial.note(name, figures := latencies(taken))
        return figures["p99"]

    async def repeat(scan: Method) -> None:
        while True:
            await scan()

    for _ in range(rounds):
        alone = await appends(ALONE)
        async with asyncio.TaskGroup() as group:
            scanning = [group.create_task(repeat(scan)) for scan in scans]
            ratios.append(await appends(BESIDE) / alone)
            for task in scanning:
                task.cancel()
        await asyncio.sleep(1)  # the node finishes the pages that it has begun
    trial.compare(BESIDE, ALONE)
    trial.expect(statistics.median(ratios) <= P99_RATIO_MAX, "the p99 of appends more than doubled")
