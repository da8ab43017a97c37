"""`cute sim`: the product's own code in simulated clusters, seed by seed."""

from __future__ import annotations

import multiprocessing
import os
import shlex
import signal
import sys
import tempfile
import time
from collections import deque
from collections.abc import Generator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from importlib.util import find_spec

import click

from ...commands.cli.shared.output import print_json, print_table
from ...common.units import duration_text, parse_period_ms
from ...node.setting_values import Number
from .app_seeds import report, run_seeds
from .engine.modes import MODES, NAMED_MODES
from .engine.runner import Result, simulate
from .plan import FAULTS, PERIOD_S, PERIOD_S_MAX, USUAL_FAULTS, WHOLE_FAULTS, Plan, parse_faults
from .progress import report_progress

FAILURES_SHOWN = 20
QUEUED_PER_JOB = 32
WHOLE = "whole"
WHOLE_SCENARIO = os.path.join(os.path.dirname(__file__), "workload", "whole.py")
PERIOD = f"{PERIOD_S}s"
PERIOD_MS = Number(1_000, PERIOD_S_MAX * 1_000, parse_period_ms, duration_text)
_FAULTS = "\n".join(f"  {name:23}{summary}" for name, summary in FAULTS.items())


@dataclass(slots=True)
class Tally:
    """Results of the seeds of one mode."""

    seeds: int = 0
    acknowledged: int = 0
    reads: int = 0
    lives: int = 0
    terms: int = 0
    virtual_s: float = 0.0
    failed: list[int] = field(default_factory=list)

    def add(self, result: Result) -> None:
        self.seeds += 1
        self.acknowledged += result.acked
        self.reads += result.reads
        self.lives += result.lives
        self.terms += result.terms
        self.virtual_s += result.virtual_s
        if result.violations:
            self.failed.append(result.seed)


@click.command(
    epilog=f"""\b
Faults with --app:
{_FAULTS}

\b
Examples:
  cute sim --seeds 1000
  cute sim --mode evil --seed 42 --trace
  cute sim --app sim_shop.py --faults recommended --seeds 1000
  cute sim --app sim_shop.py --seed 4 --history
"""
)
@click.option(
    "--app",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False),
    help="Run your own programs against full nodes: a file with `def simulate(sim)`.",
)
@click.option(
    "--seeds",
    "count",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    help="Number of seeds.",
)
@click.option("--first", type=click.IntRange(0), default=0, help="The first seed.")
@click.option("--seed", type=click.IntRange(0), help="Run only this seed.")
@click.option(
    "--mode",
    type=click.Choice(["all", *NAMED_MODES, WHOLE], case_sensitive=False),
    default="all",
    show_default=True,
    help="Fault profile. all cycles through every mode except liveness, in which some nodes "
    "stay broken, small_disks, in which nodes lack room to catch up, and whole, which runs full "
    "nodes with real clients, like --app.",
)
@click.option(
    "--jobs", type=click.IntRange(1), help="Number of processes.  [default: one per core]"
)
@click.option("--trace", is_flag=True, help="With --seed: print every event.")
@click.option(
    "--faults",
    metavar="all|none|LIST",
    help="With --app: the faults to draw from. The set recommended has all, and the five from "
    "lose-response to freeze-consumer.  [default: all]",
)
@click.option(
    "--for",
    "period",
    metavar="TIME",
    help=f"With --app: stop injecting faults after this virtual time.  [default: {PERIOD}]",
)
@click.option("--history", is_flag=True, help="With --app and --seed: print the whole history.")
@click.option("--keep-going", is_flag=True, help="With --app: continue after a seed fails.")
@click.option("--json", "as_json", is_flag=True, help="Print machine-readable output.")
def sim(
    app: str | None,
    count: int,
    first: int,
    seed: int | None,
    mode: str,
    jobs: int | None,
    trace: bool,
    faults: str | None,
    period: str | None,
    history: bool,
    keep_going: bool,
    as_json: bool,
) -> int:
    """Simulate whole clusters under faults and check their guarantees.

    A seed reproduces its run byte for byte. Exit status 1 if any seed violated a guarantee. With
    --app also 1 if a check failed or nothing happened, and 2 if the file cannot be simulated.
    """
    if (trace or history) and seed is None:
        raise click.UsageError(f"{'--trace' if trace else '--history'} requires --seed")
    jobs = jobs or os.cpu_count() or 1
    if app is not None or mode == WHOLE:
        if trace or (app is not None and mode != "all"):
            raise click.UsageError(
                "--mode and --trace cannot be used with --app: see --faults, --history"
            )
        seeds = range(first, first + count) if seed is None else range(seed, seed + 1)
        plan = _build_plan(app, faults, period)
        with report_progress(len(seeds)) as progress:
            found = run_seeds(plan, seeds, jobs, progress, keeps_going=keep_going)
        again = ["cute", "sim", *(["--app", app] if app else ["--mode", WHOLE])]
        again += [*(["--faults", faults] if faults else []), *(["--for", period] if period else [])]
        return report(*found, shlex.join(again), history=history, as_json=as_json)
    if faults or period or history or keep_going:
        raise click.UsageError("--faults, --for, --history and --keep-going require --app")
    modes = list(MODES) if mode == "all" else [mode]
    if seed is not None:
        first, count = seed, len(modes)
    if trace:
        return _print_trace(modes, first)
    started = time.monotonic()
    tallies = {name: Tally() for name in modes}
    plays = [(modes[number % len(modes)], first + number // len(modes)) for number in range(count)]
    with report_progress(count) as progress, closing(_run_all(plays, jobs)) as results:
        for name, result in results:
            tallies[name].add(result)
            progress.add(result.seed, has_failed=bool(result.violations))
            if result.violations and not as_json:
                print(f"{name} {result.seed}: {result.violations[0]}", flush=True)
    _print_tallies(tallies, time.monotonic() - started, as_json=as_json)
    return int(any(tally.failed for tally in tallies.values()))


def _build_plan(app: str | None, faults: str | None, period: str | None) -> Plan:
    for library in ("greenlet",) if app else ("greenlet", "aiokafka"):
        if find_spec(library) is None:
            raise click.UsageError(f"missing {library}: install the package with its sim extra")
    try:
        seconds = PERIOD_MS(period or PERIOD) / 1000
    except ValueError as error:
        raise click.UsageError(f"--for: {error}") from error
    try:
        names = parse_faults(faults or "all")
    except ValueError as error:
        raise click.UsageError(f"--faults: {error}") from error
    if app is None and names == USUAL_FAULTS:
        names = WHOLE_FAULTS  # its clients are made for the lasting faults, too
    return Plan(os.path.abspath(app or WHOLE_SCENARIO), names, seconds)


def _run_all(plays: list[tuple[str, int]], jobs: int) -> Generator[tuple[str, Result]]:
    if jobs == 1:
        for name, seed in plays:
            yield name, simulate(name, seed)
        return
    other_children = set(multiprocessing.active_children())
    queued: deque[tuple[str, Future[Result]]] = deque()
    # A fork server prints a traceback at an early Ctrl-C, and SIGTERM leaves its folder behind.
    start = multiprocessing.get_context("fork" if sys.platform == "linux" else "spawn")
    with (
        tempfile.TemporaryDirectory(prefix="cute-sim-") as folder,
        ProcessPoolExecutor(jobs, start, initializer=_prepare_worker, initargs=(folder,)) as pool,
    ):
        try:
            for name, seed in plays:
                queued.append((name, pool.submit(simulate, name, seed)))
                if len(queued) >= QUEUED_PER_JOB * jobs:
                    mode, future = queued.popleft()
                    yield mode, future.result()
            for mode, future in queued:
                yield mode, future.result()
        except BaseException:  # the pool would finish its queue first
            for worker in set(multiprocessing.active_children()) - other_children:
                worker.kill()
            raise


def _prepare_worker(folder: str) -> None:
    """Leave Ctrl-C to the parent, which kills this worker and removes its temporary `folder`."""
    tempfile.tempdir = folder
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _print_trace(modes: list[str], seed: int) -> int:
    failed = False
    for name in modes:
        result = simulate(name, seed, lines_max=None)
        print(f"--- {name} {seed}")
        print("\n".join(result.lines))
        print(f"--- trace hash {result.trace_hash}")
        for violation in result.violations:
            print(f"--- {violation}")
        failed = failed or bool(result.violations)
    return int(failed)


def _print_tallies(tallies: dict[str, Tally], seconds: float, *, as_json: bool) -> None:
    played = sum(tally.seeds for tally in tallies.values())
    per_minute = round(60 * played / seconds)
    if as_json:
        rows = {
            name: {
                "seeds": tally.seeds,
                "acknowledged": tally.acknowledged,
                "reads": tally.reads,
                "violations": tally.failed,
            }
            for name, tally in tallies.items()
        }
        print_json({"modes": rows, "seeds_per_minute": per_minute})
        return
    print_table(
        ("mode", "seeds", "virtual s", "processes", "terms", "acknowledged", "reads", "failed"),
        [
            (
                name,
                tally.seeds,
                round(tally.virtual_s),
                tally.lives,
                tally.terms,
                tally.acknowledged,
                tally.reads,
                " ".join(map(str, tally.failed[:FAILURES_SHOWN])) or 0,
            )
            for name, tally in tallies.items()
            if tally.seeds
        ],
    )
    print(f"{played} seeds, {per_minute} a minute")
