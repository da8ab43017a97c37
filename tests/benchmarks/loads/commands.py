"""CPU time of `cute produce --rows` with keys and times, and of `cute read` with context."""

from __future__ import annotations

import asyncio
import csv
import resource
import statistics
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

from benchmarks.tools.processes import cpu_s
from benchmarks.tools.trial import Trial
from cute_logger.testing.cluster import CUTE, ProcessCluster

TIME_FORMATS = {
    "ISO 8601": "%Y-%m-%dT%H:%M:%SZ",
    "local ISO 8601": "%Y-%m-%d %H:%M:%S",
    "month first": "%m/%d/%Y %I:%M:%S %p",
    "month's name": "%d %b %Y %H:%M:%S",
}
READS = {
    "read": "",
    "read -C": "service=s1 -C 2",
    "read -C --reverse": "service=s1 -C 2 --reverse",
    "read -C --same": "service=s1 -C 2 --same level",
}
COLUMN = "ms of CPU"
RATIO_MAX = 5


async def commands(trial: Trial, rows: int = 100_000, rounds: int = 5) -> None:
    """The CPU time of a command and its node together, for a table of `rows` log lines.

    `cute produce --rows` takes keys and times in several formats from the columns. `cute read -C 2`
    matches one row in twenty. Target: at most five times the same command without these options.
    """
    tables = {name: trial.folder / f"{number}.csv" for number, name in enumerate(TIME_FORMATS)}
    for name, path in tables.items():
        _write_table(path, rows, TIME_FORMATS[name])
    cells: dict[str, list[object]] = {"produce": ["produce", "rows", tables["ISO 8601"], "--rows"]}
    for name, path in tables.items():
        fields = ["--key-field", "user", "--time-field", "time"]
        cells[f"produce, {name}"] = ["produce", "rows", path, "--rows", *fields]
    cells |= {name: ["read", "logs", *words.split()] for name, words in READS.items()}
    async with ProcessCluster.running(trial.folder / "nodes", count=1) as cluster:
        await _measure(cluster, ["stream", "create", "rows"])
        await _measure(cluster, ["produce", "logs", tables["ISO 8601"], "--rows", "--create"])
        for _ in range(rounds):
            for name, words in cells.items():
                trial.note(name, {COLUMN: 1000 * await _measure(cluster, words)})
    medians = {name: statistics.median(trial.rounds[name][COLUMN]) for name in cells}
    for name, (plain, *_) in cells.items():
        if name != plain:
            trial.compare(name, str(plain))
            is_met = medians[name] <= RATIO_MAX * medians[str(plain)]
            trial.expect(is_met, f"{name} takes over {RATIO_MAX} times as long as {plain}")


def _write_table(path: Path, rows: int, time_format: str) -> None:
    random, first = Random(1), datetime(2026, 1, 13, tzinfo=UTC)
    with path.open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["time", "level", "service", "user", "message"])
        for number in range(rows):
            time = (first + timedelta(seconds=number)).strftime(time_format)
            level, service = "INFO" if number % 10 else "ERROR", f"s{random.randrange(20)}"
            message = f"request {random.randbytes(16).hex()} was served"
            table.writerow([time, level, service, f"u{number % 1000}", message])


async def _measure(cluster: ProcessCluster, words: list[object]) -> float:
    """Run `cute`; return the seconds of CPU time that it and the node have used meanwhile."""

    def used_s() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return children.ru_utime + children.ru_stime + cpu_s(cluster.processes["n1"].pid)

    command, before = [*CUTE, *map(str, words), "--server", cluster.urls[0]], used_s()
    await asyncio.to_thread(subprocess.run, command, capture_output=True, check=True)
    return used_s() - before
