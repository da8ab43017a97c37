"""The first table of docs/figures.md: the main uses beside NATS and etcd, also with delays."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.deployed import one_round
from benchmarks.deployed.one_round import Samples
from benchmarks.deployed.subjects import SUBJECTS
from benchmarks.figures import check_idle, publish_table, shown
from benchmarks.tools import report
from benchmarks.tools.trial import Trial
from support.programs import why_missing

LOOPBACK, DELAYED = "loopback", "delays"
ROUND_TRIP_MS = 2.0
FSYNC_MS = 4.0
SAMPLES_MIN = 10


class Row(NamedTuple):
    title: str
    has_p99: bool = False


ROWS = {
    "start": Row("**Deploy:** start-up, s"),
    "memory": Row("memory, MiB"),
    "one writer": Row("**Append:** one writer, ms", has_p99=True),
    "random times": Row("50/s at random, ms", has_p99=True),
    "many writers": Row("16 writers, ms", has_p99=True),
    "new client": Row("a new client, ms"),
    "read": Row("**Follower read:** `local`, ms", has_p99=True),
    "linearizable read": Row("linearizable (the default), ms", has_p99=True),
    "kill": Row("**Failover:** `kill -9`, s"),
    "freeze": Row("leader hangs, s"),
}


def deployed(
    trial: Trial,
    rounds: int = 5,
    samples: int = 120,
    round_trip_ms: float = ROUND_TRIP_MS,
    fsync_ms: float = FSYNC_MS,
    write: int = 1,
) -> None:
    """Measure start-up, appends, follower reads and failovers beside NATS and etcd.

    Rounds alternate between plain loopback and a network with `round_trip_ms`, where each fsync
    also takes `fsync_ms` longer. `samples` is the number of calls of a single writer or reader in
    a round. With `--write 1` and the default delays, docs/figures.md is updated; that needs an
    idle machine. The delays need root, a C compiler, iproute2 and Linux 5.19.
    """
    if rounds < 1 or samples < SAMPLES_MIN:
        raise SystemExit(
            f"expected at least 1 round of {SAMPLES_MIN} samples, got {rounds} of {samples}"
        )
    if reason := why_not():
        raise SystemExit(reason)
    is_published = write and (round_trip_ms, fsync_ms) == (ROUND_TRIP_MS, FSYNC_MS)
    if is_published:
        check_idle()
    prefixes = {LOOPBACK: [], DELAYED: build_delays(trial.folder, round_trip_ms, fsync_ms)}
    results: dict[str, list[Samples]] = {network: [] for network in prefixes}
    for seed in range(rounds):
        for network, prefix in prefixes.items():
            result = _run_round(prefix, trial.folder, samples, seed)
            results[network].append(result)
            for row, systems in result.items():
                medians = {
                    name: statistics.median(systems[name]) for name in SUBJECTS if systems[name]
                }
                trial.note(f"{row}, {network}", medians)
    check_durability(trial, results[DELAYED], 2 * round_trip_ms + fsync_ms)
    table = table_of(results)
    trial.remark(table)
    if is_published and not trial.has_failed:
        publish_table("deployed", table)


def why_not() -> str | None:
    """Return the reason why the delays are unavailable here, or None."""
    if os.geteuid() != 0:
        return "the delays need root"
    return why_missing("cc", "ip")


def build_delays(folder: Path, round_trip_ms: float, fsync_ms: float) -> list[str]:
    """Compile `delays.c` into a folder; return the prefix that runs a command with these delays."""
    program = folder / "delays"
    source = Path(__file__).with_name("delays.c")
    subprocess.run(["cc", "-O2", "-pthread", "-o", program, source], check=True)
    return [str(program), f"{1000 * round_trip_ms / 2:.0f}", f"{1000 * fsync_ms:.0f}"]


def _run_round(prefix: Sequence[str], data: Path, samples: int, seed: int) -> Samples:
    with report.scratch(data, "round") as folder:
        command = [sys.executable, "-m", one_round.__name__, folder, str(samples), str(seed)]
        process = subprocess.Popen([*prefix, *command])
        try:
            code = process.wait()
        except KeyboardInterrupt:
            process.wait()  # it is interrupted too, and has to stop its nodes
            raise
        if code:
            raise SystemExit(f"round {seed + 1} failed with exit code {code}")
        return json.loads((folder / one_round.SAMPLES_FILE).read_text())


def check_durability(trial: Trial, rounds: Sequence[Samples], minimum_ms: float) -> None:
    """Fail if an append was too fast to have waited for a follower's fsync."""
    for name in SUBJECTS:
        fastest_ms = min(min(result["one writer"][name]) for result in rounds)
        trial.expect(
            fastest_ms >= minimum_ms,
            f"expected a durable append to take {minimum_ms:g} ms, {name} took {fastest_ms:.1f}",
        )


def table_of(results: Mapping[str, Sequence[Samples]]) -> str:
    """Format the rounds of each network as the page's table."""
    columns = [(name, network) for network in results for name in SUBJECTS]
    lines = []
    for key, row in ROWS.items():
        cells = [
            _cell(row, [result[key][name] for result in results[network]])
            for name, network in columns
        ]
        lines.append([row.title, *cells])
    return report.table(["", *map(", ".join, columns)], lines)


def _cell(row: Row, rounds: Sequence[Sequence[float]]) -> str:
    """Format the median of the rounds' medians. The p99 needs the samples of all rounds."""
    samples = [sample for result in rounds for sample in result]
    if not samples:
        return ""
    figures = [statistics.median(map(statistics.median, rounds))]
    if row.has_p99:
        figures.append(statistics.quantiles(samples, n=100, method="inclusive")[-1])
    return " / ".join(shown([figure]) for figure in figures)
