"""Check with Porcupine that the client's calls are linearizable while nodes and requests fail.

The nodes and the client are those of the Python that runs this module.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from itertools import count
from pathlib import Path

from cute_logger.testing.cluster import ProcessCluster

from . import porcupine
from .counts import Counts
from .faults import NODE_FAULTS, REQUEST_FAULTS, SETTINGS, Faults
from .rounds import Round, connected_programs


def parse_options() -> argparse.Namespace:
    faults = [*NODE_FAULTS, *REQUEST_FAULTS]
    parser = argparse.ArgumentParser(prog="make linearizability", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=int, choices=(3, 5), default=3)
    add("--minutes", type=positive, default=30, help="default: 30")
    add("--rate", type=positive, default=25, help="most calls a second; default: 25")
    add("--seed", type=int, default=random.randrange(10**6), help="fixes choices, but not timing")
    add("--faults", nargs="*", choices=faults, default=faults, help="default: all; empty for none")
    add("--check-seconds", type=positive, default=120, help="limit for one history; default: 120")
    add("--keep-going", action="store_true", help="continue after a rejected history")
    return parser.parse_args()


def positive(text: str) -> float:
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"expected a positive number, got {text}")
    return float(text)


async def run(options: argparse.Namespace, folder: Path, counts: Counts) -> None:
    async with ProcessCluster.running(folder, *SETTINGS, count=options.nodes) as cluster:
        faults = Faults(cluster, options.faults, options.seed)
        async with connected_programs(faults, options.seed) as programs:
            deadline = time.monotonic() + 60 * options.minutes
            for number in count(1):
                played = Round(number, programs, faults)
                try:
                    await played.play(options.rate)
                except Exception:
                    for stream, history in played.histories.items():
                        history.save(folder / f"{stream}-unfinished.json")
                    raise
                names = "; ".join(fault.name for fault in played.node_faults) or "no node failed"
                print(f"round {number}: {played.count_definite_calls()} results; {names}")
                counts.add_faults(played.node_faults)
                counts.leader_changes = faults.leader_changes
                await check_round(played, folder, options.check_seconds, counts)
                may_continue = counts.are_all_accepted or options.keep_going
                if time.monotonic() > deadline or not may_continue:
                    return


async def check_round(played: Round, folder: Path, timeout_s: float, counts: Counts) -> None:
    for stream, history in played.histories.items():
        path = folder / f"{stream}.json"
        verdict = await asyncio.to_thread(porcupine.check, history, path, timeout_s)
        counts.add_history(history, verdict)
        if verdict.result != porcupine.ACCEPTED:
            print(f"  {verdict.result}: {path}")
        for violation in verdict.violations:
            print(f"    impossible: {violation.call}")
            print(f"      likely cause: {violation.cause}")
            if violation.culprit:
                print(f"      that call: {violation.culprit}")


def cpu_seconds() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def main() -> int:
    options = parse_options()
    if shutil.which("go") is None:
        sys.exit("expected `go` on the PATH, to build the checker")
    porcupine.build()
    folder = Path(tempfile.mkdtemp(prefix=f"seed-{options.seed}-", dir=porcupine.BUILD))
    logging.basicConfig(filename=folder / "clients.log")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # stops the nodes
    sys.stdout.reconfigure(line_buffering=True)
    print(f"seed {options.seed}, {options.nodes} nodes, in {folder}")
    counts = Counts()
    began = time.monotonic()
    cpu_before_s = cpu_seconds()
    try:
        asyncio.run(run(options, folder, counts))
    finally:
        print("", *counts.lines(), sep="\n")
    elapsed_s = time.monotonic() - began
    print(f"{elapsed_s:.0f} s, with {(cpu_seconds() - cpu_before_s) / elapsed_s:.2f} cores")
    if not counts.are_all_accepted:
        print(f"FAILED: histories, visualizations and logs are in {folder}")
        return 1
    if shortfalls := counts.shortfalls(options.faults):
        print("FAILED: too little happened", *shortfalls, sep="\n  ")
        return 1
    shutil.rmtree(folder)
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
