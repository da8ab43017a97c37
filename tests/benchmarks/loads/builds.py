"""Compare this build's speed with that of an earlier one.

    git worktree add ../earlier COMMIT && make -C ../earlier .venv/.installed
    python -m benchmarks builds ../earlier

This file also runs as a script, once per build, to start and measure that build's nodes. The script
imports the benchmark helpers from that build's checkout, so it may use only helpers that earlier
builds have.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from cute_logger.node.cli.bench.case import Case, Kind
from cute_logger.node.cli.bench.target import Target

try:
    from benchmarks.tools.figures import fail_over, run_case, started
    from benchmarks.tools.systems import CuteSystem
except ModuleNotFoundError:  # a checkout of 0.3.0 or earlier
    from trials.tools.figures import fail_over, run_case, started
    from trials.tools.systems import CuteSystem

if TYPE_CHECKING:
    from benchmarks.tools.trial import Trial

ROOT = Path(__file__).resolve().parents[3]
CASES = (
    *(Case(Kind.PIPELINED, size, seconds=2, warm_up_s=0.5) for size in (100, 1000, 10_000)),
    Case(Kind.CATCH_UP, 1000),
    Case(Kind.TAIL, 100, rate=1000, readers=100, processes=2, seconds=2, warm_up_s=0.5),
)
FAILOVERS = ("kill_leader", "freeze_leader", "transfer_leadership")
"""The kinds of failover, as names of `CuteSystem` methods."""


def builds(trial: Trial, earlier: Path, rounds: int = 12, only: str = "") -> None:
    """Compare this checkout with `earlier` on batched appends, reads, subscribers and failovers.

    Each build has its own clients and three nodes, which run throughout; the builds take turns. CPU
    time covers all nodes and clients. A gap is the longest time without an acknowledgement, with an
    append every 5 ms. `only` selects cases by substring. A round of all cases takes a minute.
    """
    names = [name for name in (*(case.name for case in CASES), *FAILOVERS) if only in name]
    with ExitStack() as stack:
        turns = []
        for build, checkout in (("earlier", earlier.resolve()), ("now", ROOT)):
            commit = subprocess.check_output(["git", "describe", "--always"], cwd=checkout)
            trial.remark(f"{build}: {commit.decode().strip()}.")
            (folder := trial.folder / build).mkdir()
            process = subprocess.Popen(  # the end of its input is the end of its work
                [checkout / ".venv/bin/python", "-P", __file__],
                cwd=folder,
                env=os.environ | {"PYTHONPATH": str(checkout / "tests")},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            turns.append((build, stack.enter_context(process)))
            process.stdout.readline()
        for name in rounds * names:
            trial.compare(f"{name}, now", f"{name}, earlier")
            for build, process in random.sample(turns, len(turns)):
                print(name, file=process.stdin, flush=True)
                if not (line := process.stdout.readline()):
                    raise SystemExit("a build's process ended; what it said is above")
                trial.note(f"{name}, {build}", json.loads(line))


async def _serve() -> None:
    """Run this build's nodes, and measure the case named on each line of standard input."""
    system = CuteSystem()
    async with started(system, Path.cwd()) as (admin, _):
        print(flush=True)
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(json.dumps(await _measured(system, admin, name)), flush=True)


async def _measured(system: CuteSystem, admin: Target, name: str) -> dict[str, float]:
    if name in FAILOVERS:
        found = await fail_over(system, getattr(system, name), 1)
        assert found.lost + found.doubled == 0
        return {"gap ms": found.gaps_s[0] * 1000}
    one = await run_case(system, admin, next(case for case in CASES if case.name == name))
    assert not one.outcome.errors, one.outcome.error
    if one.outcome.case.kind is not Kind.TAIL:
        return {"records/s": one.outcome.records_per_s, "CPU µs": one.cpu_us}
    latency = one.outcome.latency_ms
    return {"p50 ms": latency["p50"], "p99 ms": latency["p99"], "CPU µs": one.cpu_us}


if __name__ == "__main__":
    asyncio.run(_serve())
