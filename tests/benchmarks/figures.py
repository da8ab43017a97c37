"""The benchmark that writes the tables of `docs/figures.md` and the README's headline figures."""

from __future__ import annotations

import asyncio
import random
import re
import shutil
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.loads.appends import sends
from benchmarks.loads.events import aggregates
from benchmarks.loads.jobs import jobs
from benchmarks.loads.millions import millions
from benchmarks.loads.order import order
from benchmarks.peers.peers import systems_of
from benchmarks.tools import machine, report
from benchmarks.tools.figures import Measured, fail_over, run_case, started
from benchmarks.tools.processes import rss_mib_of
from benchmarks.tools.systems import CuteByHttp, CuteSystem, System
from benchmarks.tools.trial import Trial
from cute_logger.node.bench.case import Case, Kind

ROOT = Path(__file__).parents[2]
OURS = CuteSystem.name
BUSY_MAX = 0.1
NOISE_MAX = 2.0
"""A result is omitted if the ratio of its upper to its lower quartile exceeds this."""
SIZES = {"100 B": 100, "1 KB": 1000, "10 KB": 10_000}
BATCH_BYTES = 256 * 1024
READ_BYTES, READ_RECORDS_MAX = 32 << 20, 100_000
HEADLINE_RATE = "append 100 B records in batches, records/s"
HEADLINE_GAP = "pause in writes after `kill -9` of the leader, s"
HEADLINE_SINGLE = "64 writers, each with one 1 KB append in flight, appends/s"
HEADLINES = {
    HEADLINE_RATE: (OURS, "records of 100 bytes a second"),
    HEADLINE_SINGLE: (OURS, "single appends of 1 KB"),
    HEADLINE_GAP: ("median", "s after `kill -9`"),
}
"""The rows that the README repeats, each with its column and the words that follow it there."""

Rounds = dict[str, dict[str, list[float]]]
"""Each round's result, by row and column."""


class Feature(NamedTuple):
    """Another benchmark that `figures` runs, to quote some of its results in docs/figures.md."""

    load: Callable[..., Any]
    options: Mapping[str, float]
    rows: Mapping[str, tuple[str, str]]
    """Maps each row of the page to a row and column of the benchmark's report."""


FEATURES = (
    Feature(
        sends,
        {"records": 100_000, "rounds": 3},
        {
            "`send` of single 100 B records with `AsyncClient`, records/s": (
                "AsyncClient",
                "records/s",
            ),
            "the same with `Client`, records/s": ("Client", "records/s"),
        },
    ),
    Feature(
        jobs,
        {"jobs": 60_000},
        {
            "empty jobs completed by two workers, jobs/s": ("plain", "jobs/s"),
            "the same with ordering by key, jobs/s": ("keys", "jobs/s"),
        },
    ),
    Feature(
        order,
        {"records": 500_000, "places": 50, "readers": 20},
        {"read 50 streams in global order, records/s": ("50 streams in one order", "records/s")},
    ),
    Feature(
        aggregates,
        {"records": 200_000, "loads": 100},
        {
            "load 100 events among 200,000 by an index on the key, ms": (
                "by key, the first time",
                "ms",
            ),
            "the same from the node's cache, ms": ("by key, again", "ms"),
        },
    ),
    Feature(
        millions,
        {"records": 3_000_000, "restarts": 3, "reads": 500},
        {
            "read one of 3,000,000 records over HTTP, p50 ms": (
                "read by offset over HTTP",
                "p50 ms",
            ),
            "restart of a node with those records after `kill -9`, s": (
                "ready after SIGKILL, s",
                "",
            ),
        },
    ),
)


async def figures(
    trial: Trial, rounds: int = 5, seconds: float = 1.5, failovers: int = 5, write: int = 1
) -> None:
    """Run the benchmarks for docs/figures.md: comparison with NATS and etcd, failover, features.

    With `--write 1`, the page and the README are updated; that needs an idle machine.
    """
    if write:
        check_idle()
    fsync_ms = machine.limits(trial.folder, 500)["append 4 KB + fdatasync, p50 ms"]
    makers, missing = systems_of(["nats", "etcd"])
    tables = {
        "peers": await _beside_peers(trial, makers, rounds, seconds),
        "failover": await _failover(trial, failovers),
        "features": await _features(trial, seconds, rounds),
    }
    trial.rounds |= {row: cells for table in tables.values() for row, cells in table.items()}
    for name, why in missing.items():
        trial.remark(f"Not measured: {name}, {why}.")
    trial.expect(not (write and missing), "the page needs every peer and client")
    if write and not trial.has_failed:
        blocks = {name: table_of(table) for name, table in tables.items()}
        blocks["machine"] = f"{_measured_on()}; an fsync takes {shown([fsync_ms], 2)} ms.\n"
        _publish(blocks, trial.rounds)


def check_idle() -> None:
    if (busy := machine.busy_share()) > BUSY_MAX:
        raise SystemExit(f"expected an idle machine, but {busy:.0%} of its CPU time is in use")


def _cases(seconds: float) -> dict[Case, dict[str, Callable[[Measured], float]]]:
    """Return the compared loads, each with its table rows and the functions that compute them."""

    def case(kind: Kind, value_bytes: int, **settings: Any) -> Case:
        return Case(kind, value_bytes, **{"seconds": seconds, "warm_up_s": seconds / 4} | settings)

    def rate(measured: Measured) -> float:
        return measured.outcome.records_per_s

    cases: dict[Case, dict[str, Callable[[Measured], float]]] = {}
    for name, size in SIZES.items():
        batches = case(Kind.PIPELINED, size, batch_bytes=BATCH_BYTES)
        cases[batches] = {f"append {name} records in batches, records/s": rate}
    for name, size in SIZES.items():
        stored = case(Kind.CATCH_UP, size, records=min(READ_RECORDS_MAX, READ_BYTES // size))
        cases[stored] = {f"read stored {name} records, records/s": rate}
    cases[case(Kind.ONE_IN_FLIGHT, 1000, producers=64, warm_up_s=seconds)] = {HEADLINE_SINGLE: rate}
    cases[case(Kind.ONE_IN_FLIGHT, 1000)] = {
        f"one 1 KB append at a time, {name} ms": lambda one, name=name: one.outcome.latency_ms[name]
        for name in ("p50", "p99")
    }
    return cases


async def _beside_peers(
    trial: Trial, makers: Sequence[Callable[[], System]], rounds: int, seconds: float
) -> Rounds:
    """Run each case on every system, in random order, and return the results of all rounds.

    The first round tries each of a system's clients; later rounds use only the fastest for that
    case.
    """
    clients: dict[str, list[System]] = {}
    for make in makers:
        if make is not CuteByHttp:
            clients.setdefault((one := make()).name, []).append(one)
    cases = _cases(seconds)
    table: Rounds = {row: {name: [] for name in clients} for rows in cases.values() for row in rows}
    async with AsyncExitStack() as stack:
        running = {}
        for name, (system, *_) in clients.items():
            (folder := trial.folder / f"peer-{len(running)}").mkdir()
            stack.callback(shutil.rmtree, folder)
            admin, start_s = await stack.enter_async_context(started(system, folder))
            running[name] = system, admin
            table.setdefault("start to the first acknowledgement, s", {})[name] = [start_s]
            table.setdefault("memory of three idle nodes, MiB", {})[name] = [
                rss_mib_of(system.pids)
            ]
        workers = {
            (name, case): [each.worker for each in clients[name]]
            for name in clients
            for case in cases
        }
        for case, rows in rounds * [*cases.items()]:
            for name in random.sample([*running], len(running)):
                system, admin = running[name]
                tried = []
                for system.worker in workers[name, case]:
                    tried.append((await run_case(system, admin, case), system.worker))
                best, worker = max(tried, key=_speed)
                workers[name, case] = [worker]
                trial.expect(not best.outcome.errors, f"{name}, {case.name}: {best.outcome.error}")
                for row, figure in rows.items():
                    table[row][name].append(figure(best))
                    print(f"{name}: {row}: {figure(best):,.2f}", flush=True)
    return table


def _speed(tried: tuple[Measured, object]) -> tuple[bool, float]:
    return not tried[0].outcome.errors, tried[0].outcome.records_per_s


async def _failover(trial: Trial, times: int) -> Rounds:
    table: Rounds = {}
    system = CuteSystem()
    async with started(system, trial.folder / "failover"):
        for row, fault in (
            (HEADLINE_GAP, system.kill_leader),
            ("pause when the leader hangs, s", system.freeze_leader),
            ("pause during a planned leadership transfer, s", system.transfer_leadership),
        ):
            found = await fail_over(system, fault, times)
            trial.expect(not found.lost + found.doubled + found.failed, f"{row}: {found}")
            table[row] = _pauses(found.gaps_s)
    return table


def _pauses(gaps_s: Sequence[float]) -> dict[str, list[float]]:
    """Return the median and the longest pause in writes, as table columns.

    Each is a single value, so `shown` never omits it as noisy: random election timeouts make pauses
    vary by design.
    """
    return {"median": [statistics.median(gaps_s)], "longest": [max(gaps_s)]}


async def _features(trial: Trial, seconds: float, rounds: int) -> Rounds:
    table: Rounds = {}
    system = CuteSystem()
    async with started(system, trial.folder / "tail") as (admin, _):
        case = Case(Kind.TAIL, 100, rate=1000, seconds=seconds)
        measured = [await run_case(system, admin, case) for _ in range(min(3, rounds))]
        row = "append to delivery at 1,000 records/s, one subscriber, p50 ms"
        table[row] = {OURS: [one.outcome.latency_ms["p50"] for one in measured]}
    for feature in FEATURES:
        (folder := trial.folder / feature.load.__name__).mkdir()
        await feature.load(own := Trial(folder), **feature.options)
        await asyncio.to_thread(shutil.rmtree, folder)
        for row, (its_row, column) in feature.rows.items():
            table[row] = {OURS: own.rounds[its_row][column]}
    return table


def shown(values: Sequence[float], digits: int = 2) -> str:
    """Format the median to `digits` significant digits, or return a dash if it is too noisy."""
    if len(values) > 1:
        low, _, high = statistics.quantiles(values, method="inclusive")
        if high > NOISE_MAX * low:
            return "–"
    median = float(f"{statistics.median(values):.{digits}g}")
    return f"{median:,.0f}" if median >= 10 else f"{median:g}"


def table_of(rounds: Rounds) -> str:
    columns = [*next(iter(rounds.values()))]
    rows = ([row, *(shown(cells[column]) for column in columns)] for row, cells in rounds.items())
    return report.table(["", *(columns if len(columns) > 1 else ["result"])], rows)


def with_blocks(page: str, blocks: Mapping[str, str]) -> str:
    """Return the page with new text between each `<!-- NAME -->` and the next `<!-- end -->`."""
    for name, text in blocks.items():
        before, start, rest = page.partition(f"<!-- {name} -->\n")
        page = f"{before}{start}\n{text}\n{rest[rest.index('<!-- end -->') :]}"
    return page


def with_headlines(readme: str, figures: Mapping[str, str]) -> str:
    """Return the README with the given figures, by their rows in `HEADLINES`."""
    for row, (_, words) in HEADLINES.items():
        readme, count = re.subn(rf"\S+(?= {re.escape(words)})", figures[row], readme)
        assert count == 1, f"expected one figure before {words!r} in the README, got {count}"
    return readme


def publish_table(name: str, table: str) -> None:
    """Write the table of a separate run to docs/figures.md, with its date and machine."""
    page = ROOT / "docs/figures.md"
    page.write_text(with_blocks(page.read_text(), {name: f"{table}\n{_measured_on()}.\n"}))


def publish_rows(name: str, table: str, subject: str) -> None:
    """Like `publish_table`, but keep the other rows; `subject` names the new ones."""
    page = ROOT / "docs/figures.md"
    page.write_text(with_rows(page.read_text(), name, table, subject, _measured_on()))


def with_rows(page: str, name: str, table: str, subject: str, measured: str) -> str:
    """Return the page with the rows of `table` in its block `name`, and their own date."""
    block = page.partition(f"<!-- {name} -->\n")[2].partition("<!-- end -->")[0]
    rows = {row.split("|")[1]: row for row in table.splitlines()}
    lines = [
        rows.get(line.split("|")[1], line) if line.startswith("|") else line
        for line in block.strip().splitlines()
        if not line.startswith(f"{subject}: ")
    ]
    return with_blocks(page, {name: "\n".join([*lines, f"{subject}: {measured}.\n"])})


def _measured_on() -> str:
    return f"Measured on {time.strftime('%Y-%m-%d')}: {report.described(machine.description())}"


def _publish(blocks: Mapping[str, str], rounds: Rounds) -> None:
    page, readme = ROOT / "docs/figures.md", ROOT / "README.md"
    page.write_text(with_blocks(page.read_text(), blocks))
    figures = {row: shown(rounds[row][column]) for row, (column, _) in HEADLINES.items()}
    readme.write_text(with_headlines(readme.read_text(), figures))
