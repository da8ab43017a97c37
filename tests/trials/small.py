"""Measure single small appends beside NATS JetStream, in turns.

    python -m trials.small [--rounds 15] [--only PEER …] [--data FOLDER]

What one append takes differs by less than what a shared machine's speed changes by within minutes.
So all clusters are up, idle but for the one that the load goes to, for a second or so, in another
order each time: whatever else happens there meets all of them, and ratios are taken within a round.
Once on the file system of the folder, and for root once more on an ext4 as distributions make it,
which has a journal. Some nine minutes. Writes `build/trials/small.md` and the figures as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

from cute_logger.node.cli.bench.case import Case, Kind
from support.disks import Disk, why_not
from trials import peers
from trials.peers.peers import systems_of
from trials.tools import machine, report
from trials.tools.figures import Measured, all_started, run_case
from trials.tools.svg import number
from trials.tools.systems import System, title_of

CASES = (
    Case(Kind.ONE_IN_FLIGHT, 1000, seconds=1.2, warm_up_s=0.3),
    Case(Kind.FIXED_RATE, 1000, seconds=1.2, warm_up_s=0.3, rate=500),
)
HEADINGS = (
    "", "one at a time, p50 ms", "p99 ms", "CPU µs", "500/s, p50 ms", "p99 ms", "CPU µs",
)  # fmt: skip
DISK_BYTES = 8 << 30
"""Of the image with the other file system; it takes what is written."""

Findings = dict[str, dict[str, list[Measured]]]
"""By case and system, one entry a round."""


async def measure(makers: Sequence[Callable[[], System]], rounds: int, folder: Path) -> Findings:
    findings: Findings = {case.name: defaultdict(list) for case in CASES}
    async with all_started((make() for make in makers), folder) as running:
        for _ in range(rounds):
            random.shuffle(running)
            for case in CASES:
                for system, admin in running:
                    measured = await run_case(system, admin, case)
                    findings[case.name][title_of(system)].append(measured)
    return findings


def table_of(findings: Findings, titles: Sequence[str], baseline: str) -> str:
    rows = []
    for title in titles:
        row = [title]
        for case in CASES:
            by_title = findings[case.name]
            ours, theirs = by_title[title], by_title[baseline]
            for percent in ("p50", "p99"):
                mine, its = _latencies(ours, percent), _latencies(theirs, percent)
                row.append(f"{number(statistics.median(mine))}, {spread(mine, its)}")
            row.append(number(statistics.median(one.cpu_us for one in ours)))
        rows.append(row)
    return report.table(HEADINGS, rows)


def spread(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """How many times as long: the median of the rounds, and between what it is with 95 %.

    The bounds are the order statistics of the sign test.
    """
    ratios = sorted(a / b for a, b in zip(ours, theirs, strict=True))
    middle, reach = len(ratios) // 2, round(0.98 * len(ratios) ** 0.5)
    low, high = ratios[max(0, middle - reach)], ratios[min(len(ratios) - 1, middle + reach)]
    return f"**{ratios[middle]:.2f} ×** ({low:.2f}–{high:.2f})"


def _latencies(measured: Sequence[Measured], percent: str) -> list[float]:
    return [one.outcome.latency_ms[percent] for one in measured]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--only", nargs="+", choices=peers.NAMES, default=["nats"])
    report.add_folders(parser)
    arguments = parser.parse_args()
    makers, missing = systems_of(arguments.only)
    titles = [title_of(make()) for make in makers]
    told = "".join(f"\nNot measured: {name}, {why}.\n" for name, why in missing.items())
    parts, raw = [], {}

    def run(name: str, folder: Path) -> None:
        findings = asyncio.run(measure(makers, arguments.rounds, folder))
        parts.append(f"## On {name}\n\n{table_of(findings, titles, titles[-1])}\n")
        raw[name] = {
            case: {title: [one.outcome.latency_ms for one in ones] for title, ones in each.items()}
            for case, each in findings.items()
        }

    arguments.data.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="small-", dir=arguments.data)).resolve()
    try:
        (folder / "here").mkdir()
        run("this machine's file system", folder / "here")
        reason = why_not()
        if reason is None:
            with closing(Disk(folder / "disk", DISK_BYTES, "defaults")) as disk:
                run("ext4 with a journal, in a file on that", disk.root)
        else:
            told += f"\nNot measured: ext4 with a journal, {reason}.\n"
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    text = (
        f"# Single small appends, {time.strftime('%Y-%m-%d')}\n\n"
        f"`trials.small`, 1 KB each, fsynced on a majority of three nodes;"
        f" {report.described(machine.description())}."
        " All clusters are up and the load goes to one after the other for"
        f" {CASES[0].seconds} s, {arguments.rounds} times. Medians; *×*: how many times as long as"
        f" with {titles[-1]} in the same round, and between what the median is with 95 %. CPU of"
        f" all nodes and the client.\n\n{''.join(parts)}{told}"
    )
    path = report.write(arguments.results, "small", text, raw, {})
    print(f"\n{text}\n{os.path.relpath(path)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
