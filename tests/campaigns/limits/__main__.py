"""Takes three nodes to each documented limit, and operates them there.

Exits with 1 after an unplanned election, an iteration of over 200 ms of CPU time, a process above
1 GiB, or a failed request or command. All steps run nevertheless. Needs Linux and an idle machine.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp

from benchmarks.figures import with_blocks
from cute_logger.testing.cluster import ProcessCluster
from support.processes import PATIENT, prepare_to_grow

from .filling import FILLS
from .results import Result, table
from .steps import READY_S, SETTINGS, Run

ROOT = Path(__file__).parents[3]


async def run(
    folder: Path, settings: tuple[str, ...], limit: str, fraction: float, *, fills_alone: bool
) -> Result:
    cluster = ProcessCluster(folder, 3, settings)
    if fills_alone:
        cluster.initial_members = ["n1"]
    cluster.start(*cluster.initial_members)
    try:
        if fills_alone:
            await prepare_to_grow(cluster)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=READY_S)) as http:
            return await Run(cluster, http, settings, limit, fraction).run()
    finally:
        cluster.kill(*cluster.processes)  # a graceful stop would write three more checkpoints


def keep_logs(folder: Path, name: str) -> None:
    kept = ROOT / "build" / "limits" / name
    kept.mkdir(parents=True, exist_ok=True)
    for log in folder.glob("*.log"):
        shutil.copy(log, kept)
    print(f"  the nodes' logs are in {kept}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make limits", description=__doc__)
    parser.add_argument("--limits", nargs="+", choices=FILLS, default=list(FILLS))
    parser.add_argument(
        "--fractions", nargs="+", type=float, default=[0.1, 1], help="default: 0.1 1"
    )
    parser.add_argument(
        "--patient", action="store_true", help="long election timeouts, for a busy machine"
    )
    parser.add_argument(
        "--fill-alone", action="store_true", help="fill one node, then add two: half the CPU time"
    )
    parser.add_argument("--write", action="store_true", help="replace the table in docs/figures.md")
    options = parser.parse_args()
    if not all(0 < fraction <= 1 for fraction in options.fractions):
        parser.error(f"--fractions: expected numbers above 0 and up to 1, got {options.fractions}")
    settings = (*SETTINGS, *PATIENT, "--keep-slow-leader") if options.patient else SETTINGS
    results = []
    for limit in options.limits:
        for fraction in options.fractions:
            with TemporaryDirectory(prefix="cute-limits-") as folder:
                cell = run(Path(folder), settings, limit, fraction, fills_alone=options.fill_alone)
                results.append(asyncio.run(cell))
                if results[-1].failures():
                    keep_logs(Path(folder), f"{limit}-{fraction:g}")
    failures = [f"FAILED: {failure}" for result in results for failure in result.failures()]
    print("", table(results), *failures, sep="\n")
    if options.write:
        page = ROOT / "docs" / "figures.md"
        page.write_text(with_blocks(page.read_text(), {"limits": table(results)}))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
