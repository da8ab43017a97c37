"""Measure what TLS costs: two clusters, one with certificates, that take turns.

    python -m trials.tls [--rounds 15] [--data FOLDER]

Both are up all the time, and the load goes to one after the other for a second or two, in another
order each time: whatever else the machine does meets both. Ratios are taken within a round. Some
three minutes. Writes `build/trials/tls.md` and the figures as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from cute_logger.node.cli.bench.case import Case, Kind
from cute_logger.node.cli.bench.runner import WORKER
from cute_logger.node.cli.bench.target import CuteTarget, Target
from support.certificates import certified
from support.processes import ProcessCluster
from trials.small import spread
from trials.tools import machine, report
from trials.tools.figures import Measured, all_started, run_case
from trials.tools.systems import ADMIN

SINGLE = Case(Kind.ONE_IN_FLIGHT, 1000, seconds=1.2, warm_up_s=0.3)
BATCHES = Case(Kind.PIPELINED, 1000, seconds=2, warm_up_s=0.5)
NODES = ("n1", "n2", "n3")
COLUMNS: dict[str, tuple[Case, Callable[[Measured], float]]] = {
    "single appends, p50 ms": (SINGLE, lambda one: one.outcome.latency_ms["p50"]),
    "their CPU, µs": (SINGLE, lambda one: one.cpu_us),
    "in batches, records/s": (BATCHES, lambda one: one.outcome.records_per_s),
    "their CPU, µs a record": (BATCHES, lambda one: one.cpu_us),
}


class Nodes:
    """Three nodes as a trial's `System`, with or without certificates."""

    version = "of this checkout"
    durability = "fsync on a majority"
    client = "Python"
    worker: Sequence[str] = WORKER

    def __init__(self, name: str, certificates: Path | None) -> None:
        self.name = name
        self._certificates = certificates
        self._cluster: ProcessCluster

    @property
    def servers(self) -> list[str]:
        return self._cluster.urls

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._cluster.processes.values()]

    async def start(self, folder: Path) -> None:
        self._cluster = ProcessCluster(folder, len(NODES), certificates=self._certificates)
        self._cluster.start()
        await self._cluster.leader()

    def target(self) -> Target:
        return CuteTarget(self.servers, ADMIN)

    async def kill_leader(self) -> None:
        self._cluster.kill(await self._cluster.leader())

    async def heal(self) -> None:
        await self._cluster.leader()

    async def stop(self) -> None:
        self._cluster.stop()


async def measure(rounds: int, folder: Path) -> dict[str, dict[str, list[Measured]]]:
    """Return the rounds' figures by case and system."""
    certificates = folder / "certs"
    certified(certificates, *NODES)
    os.environ["CUTE_CA"] = str(certificates / "ca.pem")  # for the workers
    systems = [Nodes("plain", None), Nodes("TLS", certificates)]
    found: dict[str, dict[str, list[Measured]]] = {
        case.name: {system.name: [] for system in systems} for case in (SINGLE, BATCHES)
    }
    async with all_started(systems, folder) as running:
        for _ in range(rounds):
            random.shuffle(running)
            for case in (SINGLE, BATCHES):
                for system, admin in running:
                    found[case.name][system.name].append(await run_case(system, admin, case))
    return found


def table_of(found: dict[str, dict[str, list[Measured]]]) -> str:
    rows = []
    for name in ("plain", "TLS"):
        cells = [name]
        for case, figure in COLUMNS.values():
            of = {each: [figure(one) for one in ones] for each, ones in found[case.name].items()}
            cells.append(f"{report.middle(of[name])}, {spread(of[name], of['plain'])}")
        rows.append(cells)
    return report.table(["", *COLUMNS], rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    report.add_folders(parser)
    arguments = parser.parse_args()
    busy = os.getloadavg()[0]
    arguments.data.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="tls-", dir=arguments.data)).resolve()
    try:
        found = asyncio.run(measure(arguments.rounds, folder))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    text = (
        f"# What TLS costs, {time.strftime('%Y-%m-%d')}\n\n"
        f"`trials.tls`, records of 1 KB, fsynced on a majority of three nodes;"
        f" {report.described(machine.description())}; load before the start {busy:.1f}."
        f" Both clusters are up and the load goes to one after the other, {arguments.rounds} times."
        " Medians, with the least and the largest; *×*: the median of the ratios to plain within a"
        " round, and between what it is with 95 %. CPU of all nodes and the client, per record."
        f"\n\n{table_of(found)}"
    )
    raw = {
        case: {
            name: [
                {"latency_ms": one.outcome.latency_ms, "records_per_s": one.outcome.records_per_s}
                for one in ones
            ]
            for name, ones in each.items()
        }
        for case, each in found.items()
    }
    path = report.write(arguments.results, "tls", text, raw, {})
    print(f"\n{text}\n{os.path.relpath(path)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
