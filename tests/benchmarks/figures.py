"""The benchmark that writes tables of `RESULTS.md` and the README's headline figures."""

from __future__ import annotations

import asyncio
import random
import re
import shutil
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.loads.appends import sends
from benchmarks.loads.events import aggregates
from benchmarks.loads.jobs import jobs
from benchmarks.loads.millions import millions
from benchmarks.loads.order import order
from benchmarks.peers.installed import Workers, installed
from benchmarks.tools import machine, report
from benchmarks.tools.figures import Measured, fail_over, run_case, started
from benchmarks.tools.systems import CuteSystem
from benchmarks.tools.trial import Trial
from cute_logger.commands.bench.case import Case, Kind

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/figures.md", ROOT / "tests/benchmarks/RESULTS.md"
OURS = CuteSystem.name
PEERS = "nats,etcd"
BUSY_MAX = 0.1
NOISE_MAX = 2.0
"""A result is omitted if the ratio of its upper to its lower quartile exceeds this."""
SIZES = {"100 B": 100, "1 KB": 1000, "10 KB": 10_000}
PERCENTILES = "p50", "p99"
BATCH_BYTES = 256 * 1024
READ_BYTES, READ_RECORDS_MAX = 32 << 20, 100_000
HEADLINE_RATE = "append 100 B records in batches, records/s"
HEADLINE_SINGLE = "64 writers, each with one 1 KB append in flight, appends/s"
HEADLINES = {
    HEADLINE_RATE: (OURS, "records a second in batches"),
    HEADLINE_SINGLE: (OURS, "single appends a second"),
}
"""The rows that the README repeats, each with its column and the words that follow it there."""

Rounds = dict[str, dict[str, list[float]]]
"""Each round's result, by row and column."""
Cases = dict[Case, dict[str, Callable[[Measured], float]]]
"""Each case's rows, with the functions that compute them."""


class Feature(NamedTuple):
    """Another benchmark that `figures` runs, to quote some of its results in RESULTS.md."""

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
    trial: Trial,
    rounds: int = 5,
    seconds: float = 1.5,
    failovers: int = 5,
    peers: str = PEERS,
    nodes: int = 3,
    matrix: int = 0,
    only: str = "",
    write: int = 1,
) -> None:
    """Run the benchmarks for RESULTS.md: cases beside NATS and etcd, failover, features.

    `--matrix 1` adds cases with larger batches, more producers, streams and subscribers, and the
    CPU time of nodes and clients per record. `nodes` is our cluster's size in cases and failovers.
    `only` selects rows by substrings, separated by commas, or the parts `cases`, `failover` and
    `features`. With `--write 1`, a run of exactly the page's rows updates the page and the README;
    that needs an idle machine, and every peer and client.
    """
    if nodes < 3:
        raise SystemExit(f"expected at least 3 nodes, got {nodes}")
    is_published = write and failovers and (peers, nodes, matrix, only) == (PEERS, 3, 0, "")
    if is_published:
        check_idle()
    fsync_ms = machine.fsync_ms(trial.folder)
    others, missing = installed(filter(None, peers.split(",")))
    if is_published and missing:
        reasons = "".join(f"\n- {name}, {why}" for name, why in missing.items())
        raise SystemExit(f"the page needs every peer and client (`--write 0` does not):{reasons}")
    workers = {CuteSystem(nodes): [CuteSystem.worker], **others}
    cases = {
        case: rows
        for case, rows in (_matrix(seconds) if matrix else _cases(seconds)).items()
        if is_selected(only, "cases", case.name, *rows)
    }
    tables = {
        "peers": await _beside_peers(trial, workers, cases, rounds) if cases else {},
        "failover": await _failover(trial, CuteSystem(nodes), failovers, only),
        "features": await _features(trial, seconds, rounds, only),
    }
    trial.rounds |= {row: cells for table in tables.values() for row, cells in table.items()}
    trial.expect(bool(trial.rounds), f"no row matches {only!r}")
    for name, why in missing.items():
        trial.remark(f"Not measured: {name}, {why}.")
    if is_published and not trial.has_failed:
        _publish(tables, trial.rounds, fsync_ms)


def is_selected(only: str, *names: str) -> bool:
    """Return whether a name contains one of the comma-separated texts in `only`."""
    return any(text in name for text in only.split(",") for name in names)


def check_idle() -> None:
    if (busy := machine.busy_share()) > BUSY_MAX:
        raise SystemExit(f"expected an idle machine, but {busy:.0%} of its CPU time is in use")


def _cases(seconds: float) -> Cases:
    """Return the cases of the page."""
    case = partial(Case, seconds=seconds, warm_up_s=seconds / 4)
    cases: Cases = {}
    for name, size in SIZES.items():
        batches = case(Kind.PIPELINED, size, batch_bytes=BATCH_BYTES)
        cases[batches] = {f"append {name} records in batches, records/s": _rate}
    for name, size in SIZES.items():
        stored = case(Kind.CATCH_UP, size, records=min(READ_RECORDS_MAX, READ_BYTES // size))
        cases[stored] = {f"read stored {name} records, records/s": _rate}
    writers = case(Kind.ONE_IN_FLIGHT, 1000, producers=64, warm_up_s=seconds)
    cases[writers] = {HEADLINE_SINGLE: _rate}
    return cases


def _matrix(seconds: float) -> Cases:
    """Return the cases of the page and wider ones, each also with its CPU time.

    The wider ones run longer, because they have up to 42 MB in flight.
    """
    case = partial(Case, seconds=3 * seconds, warm_up_s=seconds, processes=2)
    cases = _cases(seconds)
    for each in (
        *(case(Kind.PIPELINED, size, batch_bytes=1 << 20) for size in SIZES.values()),
        *(case(Kind.PIPELINED, producers=count) for count in (4, 64)),
        *(case(Kind.PIPELINED, producers=count, streams=count) for count in (4, 64)),
        case(Kind.ONE_IN_FLIGHT, producers=8),
    ):
        cases[each] = {f"{each.name}, records/s": _rate}
    for each in (
        case(Kind.ONE_IN_FLIGHT, 1000),
        case(Kind.FIXED_RATE, rate=500),
        *(case(Kind.TAIL, 100, rate=100, readers=count) for count in (1, 100, 1000)),
    ):
        cases[each] = {
            f"{each.name}, {name} ms": partial(_latency_ms, name) for name in PERCENTILES
        }
    for each, rows in cases.items():
        rows[f"{each.name}, CPU µs"] = attrgetter("cpu_us")
    return cases


def _rate(measured: Measured) -> float:
    return measured.outcome.records_per_s


def _latency_ms(percentile: str, measured: Measured) -> float:
    return measured.outcome.latency_ms[percentile]


async def _beside_peers(trial: Trial, clients: Workers, cases: Cases, rounds: int) -> Rounds:
    """Run each case on every system, in random order, and return the results of all rounds.

    The first round tries each of a system's clients; later rounds use only the fastest for that
    case.
    """
    table: Rounds = {
        row: {system.name: [] for system in clients} for rows in cases.values() for row in rows
    }
    async with AsyncExitStack() as stack:
        admins = {}
        for system in clients:
            (folder := trial.folder / f"peer-{len(admins)}").mkdir()
            stack.callback(shutil.rmtree, folder)
            admins[system], _ = await stack.enter_async_context(started(system, folder))
        workers = {(system.name, case): clients[system] for system in clients for case in cases}
        for case, rows in rounds * [*cases.items()]:
            for system, admin in random.sample([*admins.items()], len(admins)):
                name = system.name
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


async def _failover(trial: Trial, system: CuteSystem, times: int, only: str) -> Rounds:
    table: Rounds = {}
    faults = {
        "pause in writes after `kill -9` of the leader, s": system.kill_leader,
        "pause when the leader hangs, s": system.freeze_leader,
        "pause during a planned leadership transfer, s": system.transfer_leadership,
    }
    rows = [row for row in faults if times and is_selected(only, "failover", row)]
    if not rows:
        return table
    async with started(system, trial.folder / "failover"):
        for row in rows:
            found = await fail_over(system, faults[row], times)
            trial.expect(not found.lost + found.doubled + found.failed, f"{row}: {found}")
            table[row] = _pauses(found.gaps_s)
    return table


def _pauses(gaps_s: Sequence[float]) -> dict[str, list[float]]:
    """Return the median and the longest pause in writes, as table columns.

    Each is a single value, so `shown` never omits it as noisy: random election timeouts make pauses
    vary by design.
    """
    return {"median": [statistics.median(gaps_s)], "longest": [max(gaps_s)]}


async def _features(trial: Trial, seconds: float, rounds: int, only: str) -> Rounds:
    table: Rounds = {}
    row = "append to delivery at 1,000 records/s, one subscriber, p50 ms"
    if is_selected(only, "features", row):
        system = CuteSystem()
        async with started(system, trial.folder / "tail") as (admin, _):
            case = Case(Kind.TAIL, 100, rate=1000, seconds=seconds)
            measured = [await run_case(system, admin, case) for _ in range(min(3, rounds))]
            table[row] = {OURS: [_latency_ms("p50", one) for one in measured]}
    for feature in FEATURES:
        if not is_selected(only, "features", *feature.rows):
            continue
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


def with_table(page: str, name: str, table: str, date: str, hardware: str) -> str:
    """Return the page with a table and its date; `hardware` is named unless it is the page's."""
    suffix = "" if hardware == _hardware_of(page) else f": {hardware}"
    return with_blocks(page, {name: f"{table}\nMeasured on {date}{suffix}.\n"})


def with_machine(page: str, hardware: str, fsync_ms: float) -> str:
    """Return the page with a new machine; tables from the previous one then name theirs."""
    previous = _hardware_of(page)
    page = re.sub(r"(?m)^(Measured on [^:\n]+)\.$", lambda date: f"{date[1]}: {previous}.", page)
    page = page.replace(f": {hardware}.\n", ".\n")
    line = f"Machine: {hardware}; an fsync takes {shown([fsync_ms])} ms.\n"
    return with_blocks(page, {"machine": line})


def _hardware_of(page: str) -> str:
    return page.partition("\nMachine: ")[2].partition("; an fsync takes")[0]


def page_of(table: str) -> Path:
    """Return the one page that has the table of this name."""
    (page,) = (page for page in PAGES if f"<!-- {table} -->" in page.read_text())
    return page


def publish_table(name: str, table: str) -> None:
    """Replace a whole table on its page, and its date."""
    page = page_of(name)
    hardware = report.described(machine.description())
    page.write_text(with_table(page.read_text(), name, table, time.strftime("%Y-%m-%d"), hardware))


def _publish(tables: Mapping[str, Rounds], rounds: Rounds, fsync_ms: float) -> None:
    page = page_of("machine")
    hardware = report.described(machine.description())
    page.write_text(with_machine(page.read_text(), hardware, fsync_ms))
    for name, table in tables.items():
        publish_table(name, table_of(table))
    readme = ROOT / "README.md"
    figures = {row: shown(rounds[row][column]) for row, (column, _) in HEADLINES.items()}
    readme.write_text(with_headlines(readme.read_text(), figures))
