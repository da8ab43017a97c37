"""Measure this build beside an earlier one, in turns: has it become slower?

    git worktree add ../earlier COMMIT && make -C ../earlier .venv/.installed
    python -m trials.builds ../earlier [--rounds 12]

Each build has three nodes, up all the time, and clients of its own. Each load goes to one after the
other, in another order each time, and ratios are taken within a round: whatever else the machine
does meets both. A round takes a minute. Writes `build/trials/builds.md` and the figures as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from cute_logger.node.cli.bench.case import Case, Kind
from cute_logger.node.cli.bench.target import Target
from trials.small import spread
from trials.tools import machine, report
from trials.tools.figures import fail_over, run_case, started
from trials.tools.systems import CuteSystem

ROOT = Path(__file__).resolve().parents[2]
CASES = (
    Case(Kind.PIPELINED, 100, seconds=2, warm_up_s=0.5),
    Case(Kind.PIPELINED, 1000, seconds=2, warm_up_s=0.5),
    Case(Kind.PIPELINED, 10_000, seconds=2, warm_up_s=0.5),
    Case(Kind.CATCH_UP, 1000),
    Case(Kind.TAIL, 100, rate=1000, readers=100, processes=2, seconds=2, warm_up_s=0.5),
)
FAILOVERS = ("kill_leader", "freeze_leader", "transfer_leadership")
"""Methods of `CuteSystem`."""

Figures = dict[str, float]


async def serve(folder: Path) -> None:
    """Keep this build's nodes up, and measure what standard input names, a line each."""
    system = CuteSystem()
    async with started(system, folder) as (admin, _):
        print(flush=True)
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(json.dumps(await _measured(system, admin, name)), flush=True)


async def _measured(system: CuteSystem, admin: Target, name: str) -> Figures:
    if name in FAILOVERS:
        found = await fail_over(system, getattr(system, name), 1)
        assert found.lost + found.doubled == 0
        return {f"{name}, gap ms": found.gaps_s[0] * 1000}
    case = next(case for case in CASES if case.name == name)
    one = await run_case(system, admin, case)
    assert not one.outcome.errors, one.outcome.error
    figures = {f"{name}, CPU µs a record": one.cpu_us}
    if case.kind is not Kind.TAIL:
        return {f"{name}, records/s": one.outcome.records_per_s} | figures
    latency = one.outcome.latency_ms
    assert latency is not None
    return {f"{name}, {percent} ms": latency[percent] for percent in ("p50", "p99")} | figures


class Build:
    """A checkout's nodes and clients, in a process of its own."""

    def __init__(self, checkout: Path, folder: Path) -> None:
        folder.mkdir()
        command = [f"{checkout}/.venv/bin/python", "-P", __file__, "--serve", str(folder)]
        self._process = subprocess.Popen(
            command,
            cwd=folder,
            env=os.environ | {"PYTHONPATH": str(checkout / "tests")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._line()

    def __enter__(self) -> Build:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()  # the end of its input is the end of its work

    def measure(self, name: str) -> Figures:
        assert self._process.stdin is not None
        print(name, file=self._process.stdin, flush=True)
        figures: Figures = json.loads(self._line())
        return figures

    def _line(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        if not line:
            raise SystemExit("a build's process ended; what it said is above")
        return line


def measure(checkouts: Sequence[Path], rounds: int, folder: Path) -> list[dict[str, list[float]]]:
    """Return the rounds' figures of each build, by their names."""
    found: list[dict[str, list[float]]] = [{} for _ in checkouts]
    with ExitStack() as stack:
        builds = [
            stack.enter_context(Build(checkout, folder / str(place)))
            for place, checkout in enumerate(checkouts)
        ]
        turns = list(enumerate(builds))
        for _ in range(rounds):
            for name in (*(case.name for case in CASES), *FAILOVERS):
                random.shuffle(turns)
                for place, build in turns:
                    for figure, value in build.measure(name).items():
                        found[place].setdefault(figure, []).append(value)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("earlier", type=Path, nargs="?", help="a checkout with its own .venv")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    report.add_folders(parser)
    arguments = parser.parse_args()
    if arguments.serve:
        asyncio.run(serve(arguments.serve))
        return 0
    earlier = arguments.earlier.resolve()
    commits = [
        subprocess.check_output(["git", "-C", each, "rev-parse", "--short", "HEAD"], text=True)
        for each in (earlier, ROOT)
    ]
    arguments.data.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="builds-", dir=arguments.data) as name:
        before, now = measure([earlier, ROOT], arguments.rounds, Path(name).resolve())
    rows = [
        [
            figure,
            report.middle(before[figure]),
            report.middle(now[figure]),
            spread(now[figure], before[figure]),
        ]
        for figure in before
    ]
    text = (
        f"# Two builds in turns, {time.strftime('%Y-%m-%d')}\n\n"
        f"`trials.builds`, {' and '.join(each.strip() for each in commits)};"
        f" {report.described(machine.description())}. Each has three nodes and clients of its own,"
        f" and each load goes to one after the other, {arguments.rounds} times. Medians, with the"
        " least and the largest; *×*: the median of the ratios within a round, and between what it"
        " is with 95 %. CPU of all nodes and clients. *gap*: the longest time without an"
        " acknowledgement when the leader is lost, with an append every 5 ms.\n\n"
        f"{report.table(['', 'earlier', 'now', 'now / earlier'], rows)}"
    )
    path = report.write(arguments.results, "builds", text, {"earlier": before, "now": now}, {})
    print(f"\n{text}\n{os.path.relpath(path)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
