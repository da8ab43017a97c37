"""Run one benchmark on a new cluster, and report the results.

    python -m benchmarks LOAD [--quick] [--against CHECKOUT] [--help]

The report is printed and written to `build/benchmarks/LOAD.md`, and each round's results to
`LOAD.json`. Exits with 1 if data was lost, or if a result exceeds one of the benchmark's limits.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import inspect
import os
import shlex
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.tools import against, machine, report
from benchmarks.tools.trial import Trial


class Load(NamedTuple):
    module: str
    """The module that defines the benchmark, imported only when it runs: dependencies differ.

    The benchmark is the function with its name (`_` for `-`). That function takes a `Trial`; its
    other parameters become command-line options, and its docstring heads the report.
    """
    quick: str
    """The options that `--quick` implies. They give a smoke test, not meaningful results."""


LOADS = {
    "figures": Load("benchmarks.figures", "--rounds 1 --seconds 0.5 --failovers 1 --write 0"),
    "deployed": Load("benchmarks.deployed.overview", "--rounds 1 --samples 20 --write 0"),
    "memory": Load("benchmarks.loads.volume", "--mib 72"),
    "catchup": Load("benchmarks.loads.volume", "--mib 8 --rate 20 --quiet-s 1"),
    "backup": Load("benchmarks.loads.volume", "--mib 8 --rate 20 --quiet-s 1"),
    "archive": Load(
        "benchmarks.loads.archive", "--rounds 1 --mib 64 --appends 3200 --memory-mib 512"
    ),
    "compaction": Load(
        "benchmarks.loads.volume", "--records 60000 --keys 100 --segment 1MiB --quiet-s 1"
    ),
    "many-keys": Load("benchmarks.loads.many_keys", "--keys 20000 --quiet-s 1"),
    "table": Load("benchmarks.loads.table", "--keys 5000 --rounds 1"),
    "order": Load("benchmarks.loads.order", "--records 20000 --rounds 1 --places 10 --readers 20"),
    "library": Load("benchmarks.loads.library", "--records 2000 --calls 20 --rounds 1 --write 0"),
    "millions": Load("benchmarks.loads.millions", "--records 20000 --restarts 1 --reads 100"),
    "many-indexes": Load("benchmarks.loads.trees", "--streams 40 --rounds 1"),
    "index-build": Load("benchmarks.loads.trees", "--records 20000"),
    "keys": Load("benchmarks.loads.keys", "--streams 6"),
    "streams": Load("benchmarks.loads.streams", "--count 3000 --idle-s 5"),
    "listings": Load("benchmarks.loads.listings", "--streams 500 --positions 2000 --callers 4"),
    "log-view": Load("benchmarks.loads.log_view", "--lines 20000 --rounds 1"),
    "contains": Load("benchmarks.loads.contains", "--lines 20000 --rounds 1 --seconds 0.5"),
    "scans": Load("benchmarks.loads.scans", "--lines 1000 --readers 20 --rounds 1 --seconds 0.3"),
    "filters": Load("benchmarks.loads.filters", "--lines 20000 --rounds 1 --seconds 0.5"),
    "conditions": Load("benchmarks.loads.events", "--records 5000 --rounds 1 --seconds 0.5"),
    "aggregates": Load("benchmarks.loads.events", "--records 20000 --loads 50 --rounds 1"),
    "jobs": Load("benchmarks.loads.jobs", "--jobs 20000 --rounds 1"),
    "idle-workers": Load(
        "benchmarks.loads.idle_workers",
        "--partitions 4 --samples 0 --workers 2 --idle-s 1 --records 400 --quota-s 0",
    ),
    "reader-memory": Load("benchmarks.loads.readers", "--records 4000 --counts 2"),
    "reader-speed": Load("benchmarks.loads.readers", "--records 2000 --samples 20"),
    "partitions": Load("benchmarks.loads.partitions", "--counts 6,50 --records 3000 --idle-s 1"),
    "topic-consumers": Load(
        "benchmarks.loads.partitions", "--counts 4 --records 4000 --singles 400 --live 20"
    ),
    "topic-conditions": Load("benchmarks.loads.topic_writes", "--counts 4 --keys 200 --calls 16"),
    "topic-jobs": Load("benchmarks.loads.topic_writes", "--counts 4 --jobs 200"),
    "logs": Load("benchmarks.loads.logs", "--lines 10000 --rounds 1 --mib 12"),
    "ship": Load(
        "benchmarks.loads.ship", "--lines 20000 --rounds 1 --mib 4 --seconds 5 --deleted 200"
    ),
    "commands": Load("benchmarks.loads.commands", "--rows 2000 --rounds 1"),
    "otlp": Load("benchmarks.loads.otlp", "--lines 20000 --kills 1 --rounds 1"),
    "history-age": Load("benchmarks.loads.history_age", "--hours 48 --rounds 3"),
    "replay": Load("benchmarks.loads.replay", "--records 4000 --streams 10 --rounds 1"),
    "replay-year": Load("benchmarks.loads.replay_year", "--hours 24"),
    "history": Load("benchmarks.loads.history", "--mib 24 --step-mib 8 --lines 20000 --rounds 1"),
    "handler": Load("benchmarks.loads.handler", "--lines 500 --rounds 1"),
    "buffers": Load("benchmarks.loads.buffers", "--mib 1"),
    "sends": Load("benchmarks.loads.appends", "--records 5000 --rounds 1"),
    "restarts": Load("benchmarks.loads.appends", "--rounds 1 --rate 20 --quiet-s 1"),
    "freeze": Load("benchmarks.loads.freeze", "--nodes 3 --clients 20 --seconds 8 --rounds 1"),
    "fleet": Load("benchmarks.loads.fleet", "--clients 16 --limits 0 --seconds 4 --rounds 1"),
    "slow-nodes": Load("benchmarks.loads.slow_nodes", "--rounds 1 --seconds 10"),
    "paths": Load("benchmarks.loads.paths", "--rounds 1 --seconds 0.2 --pages 1 --write 0"),
    "calls": Load("benchmarks.loads.calls", "--rounds 1 --seconds 0.2 --write 0"),
    "copies": Load("benchmarks.loads.copies", "--rounds 1 --streams 100"),
    "floods": Load("benchmarks.loads.floods", "--seconds 1 --only 'silence,no certificate'"),
    "follower-reads": Load("benchmarks.loads.follower_reads", "--rounds 1 --appends 2"),
    "far-learner": Load("benchmarks.loads.far_learner", "--rounds 1 --seconds 3 --mb-per-s 1"),
    "second-site": Load("campaigns.drills.second_site", "--mib 16 --steady-s 2 --cut-s 7"),
    "simulation": Load("benchmarks.loads.simulation", "--seeds 2 --again 1 --only shop"),
    "kafka-brokers": Load(
        "benchmarks.kafka.brokers", "--rounds 1 --warm-ups 0 --seconds 0.3 --kills 1 --write 0"
    ),
    "kafka-clients": Load("benchmarks.kafka.clients", "--kills 1 --only aiokafka"),
    "kafka-transactions": Load(
        "benchmarks.kafka.transactions", "--rounds 1 --megabytes 6 --small 5"
    ),
    "disaster": Load("campaigns.drills.disaster", "--outage-s 2"),
    "demo": Load("campaigns.drills.demo", "--kills 1 --lines-per-s 2000"),
    "failovers": Load("campaigns.drills.failovers", "--kills 1"),
    "applications": Load("campaigns.drills.applications", "--kills 2 --program-every-s 1"),
}


def function_of(name: str) -> Callable[..., Any]:
    return getattr(importlib.import_module(LOADS[name].module), name.replace("-", "_"))


def parser_of(name: str) -> argparse.ArgumentParser:
    """Build a benchmark's command-line parser, with an option for each of its parameters."""
    parser = argparse.ArgumentParser(
        f"benchmarks {name}", description=inspect.getdoc(function_of(name))
    )
    for option, default in defaults_of(name).items():
        parser.add_argument(
            flag_of(option), type=type(default), default=default, help="default: %(default)r"
        )
    parser.add_argument("--quick", action="store_true", help=f"the same as {LOADS[name].quick}")
    parser.add_argument("--against", metavar="CHECKOUT", help="compare with another build")
    parser.add_argument("--turns", type=int, default=3, help="runs of each build; default: 3")
    parser.add_argument("--data", type=Path, default=report.BUILD, help="where nodes write")
    parser.add_argument("--results", type=Path, default=report.RESULTS, help="the report's folder")
    return parser


def defaults_of(name: str) -> dict[str, Any]:
    _, *parameters = inspect.signature(function_of(name)).parameters.values()
    return {each.name: each.default for each in parameters}


def flag_of(option: str) -> str:
    return f"--{option.replace('_', '-')}"


def parse(name: str, given: list[str]) -> argparse.Namespace:
    """Return the arguments of a load."""
    parser = parser_of(name)
    quick = shlex.split(LOADS[name].quick) if "--quick" in given else []
    arguments = parser.parse_args([*quick, *given])
    if arguments.against is not None and not Path(arguments.against, "replication").is_dir():
        parser.error(f"--against: expected a checkout of Cute Logger, got {arguments.against!r}")
    if arguments.turns < 1:
        parser.error(f"--turns: expected at least 1, got {arguments.turns}")
    return arguments


def run(name: str, arguments: argparse.Namespace) -> int:
    """Run a load, or compare two builds with it; write the report, and return the exit code."""
    function = function_of(name)
    options = {option: getattr(arguments, option) for option in defaults_of(name)}
    busy = os.getloadavg()[0]
    with report.scratch(arguments.data, name) as folder:
        trial = Trial(folder)
        if arguments.against is not None:
            if "write" in options:
                options["write"] = 0  # the manual has only this build's figures
            words = [name, *(f"{flag_of(option)}={value}" for option, value in options.items())]
            against.compare(trial, words, Path(arguments.against).resolve(), arguments.turns)
        elif inspect.iscoroutine(running := function(trial, **options)):
            asyncio.run(running)
    text = (
        f"# {name}, {time.strftime('%Y-%m-%d')}\n\n{inspect.getdoc(function)}\n\n"
        f"{', '.join(f'`{key}={value}`' for key, value in options.items())};"
        f" {report.described(machine.description())}; load before the start {busy:.1f}.\n\n"
        + trial.text()
    )
    path = report.write(arguments.results, name, text, trial.rounds)
    print(f"\n{text}\n{os.path.relpath(path)}")
    return int(trial.has_failed)


def main(words: list[str]) -> int:
    name, *given = words or [""]
    if name not in LOADS:
        print(f"{__doc__}\nLoads: {', '.join(LOADS)}", file=sys.stderr)
        return 2
    return run(name, parse(name, given))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
