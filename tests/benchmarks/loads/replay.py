"""A benchmark of `cute read --history` against reading the same records from the nodes."""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import sys
import time
from itertools import cycle, islice, product
from math import gcd

import xxhash

from benchmarks.loads.history import MEMORY_MIB_MAX
from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient, TxAppend
from cute_logger.testing.cluster import ProcessCluster
from support.shop_logs import shop_lines

PARTS = 20
"""Streams in one transaction."""
MEASURED = """
import sys, time
from cute_logger.commands.cli.main import run
code = run()
peak_kib = open("/proc/self/status").read().split("VmHWM:")[1].split()[0]
print(peak_kib, time.process_time(), file=sys.stderr)
sys.exit(code)
"""


async def replay(
    trial: Trial,
    records: int = 1_000_000,
    streams: int = 1000,
    rounds: int = 3,
    cases: str = "one,tenfold,many",
) -> None:
    """Read log lines from a node, and their trimmed twins from a folder, in alternating rounds.

    The cases are `records` lines in one stream, ten times as many, and `records` lines in `streams`
    streams in the global order. Times include the command's start. Fails if the outputs differ, or
    if the replay is less than half as fast or needs 400 MiB of memory.
    """
    shapes = {"one": (records, 1), "tenfold": (10 * records, 1), "many": (records, streams)}
    for case in cases.split(","):
        async with ProcessCluster.running(trial.folder / case, count=1) as cluster:
            await _compare(trial, cluster, *shapes[case], rounds)


async def _compare(
    trial: Trial, cluster: ProcessCluster, records: int, streams: int, rounds: int
) -> None:
    lines = cycle(shop_lines(30_000, 1_700_000_000_000, 1_700_001_000_000))
    size, location = 2000 if streams == 1 else 100, str(cluster.folder / "history")
    async with AsyncClient(cluster.urls, timeout=300) as log:
        for first in range(0, streams, PARTS):
            names = product(("kept", "old"), range(first, min(streams, first + PARTS)))
            await asyncio.gather(*(log.create_stream(f"{twin}-{n:04}") for twin, n in names))
        parts = gcd(streams, PARTS)
        for first in range(0, records // size, parts):
            batches = {(first + n) % streams: [*islice(lines, size)] for n in range(parts)}
            twins = [
                [TxAppend(f"{twin}-{n:04}", batch) for n, batch in batches.items()]
                for twin in ("kept", "old")
            ]
            await asyncio.gather(*map(log.transact, twins))
    await asyncio.to_thread(
        run_measured, cluster, "history", "copy", "old-*", location, "--trim-older-than=1h"
    )
    case, suffix, ratios = (
        f"{records:,} records, {streams:,} streams",
        "0000" if streams == 1 else "*",
        [],
    )
    reads = {"node": [f"kept-{suffix}"], "history": [f"old-{suffix}", "--history", location]}
    for _ in range(rounds):
        digests, rates = set(), []
        for row, words in reads.items():
            digest, seconds, cpu_s, mib = await asyncio.to_thread(
                run_measured, cluster, "read", *words
            )
            digests.add(digest)
            rates.append(records / seconds)
            figures = {
                "records/s": rates[-1],
                "CPU µs per record, with the node": cpu_s * 1e6 / records,
            }
            trial.note(f"{case}: {row}", figures | {"peak MiB": mib})
            trial.expect(mib < MEMORY_MIB_MAX, f"{case}: a read took 400 MiB")
        trial.expect(len(digests) == 1, f"{case}: the outputs differ")
        ratios.append(rates[1] / rates[0])
    trial.compare(f"{case}: history", f"{case}: node")
    is_long = records >= 1_000_000  # else the start of the process dominates
    trial.expect(statistics.median(ratios) >= 0.5 or not is_long, f"{case}: the replay is too slow")


def run_measured(
    cluster: ProcessCluster, *words: str, prefix: tuple[str, ...] = ()
) -> tuple[str, float, float, float]:
    """Run `cute`; return its output's digest, its time, CPU time with the node's, and MiB."""
    pids, digest = [each.pid for each in cluster.processes.values()], xxhash.xxh3_128()
    began, nodes_s = time.monotonic(), cpu_s_of(pids)
    with subprocess.Popen(
        (*prefix, sys.executable, "-c", MEASURED, *words),
        env=os.environ | {"CUTE_SERVER": ",".join(cluster.urls)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        while part := process.stdout.read(1 << 20):
            digest.update(part)
        told = process.stderr.read().decode()
    if process.returncode:
        raise RuntimeError(told)
    kib, cpu_s = map(float, told.split()[-2:])
    return (
        digest.hexdigest(),
        time.monotonic() - began,
        cpu_s + cpu_s_of(pids) - nodes_s,
        kib / 1024,
    )
