"""Fsync latency while another writer loads the same disk; no cluster is needed."""

from __future__ import annotations

import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

from benchmarks.tools.calls import latencies
from benchmarks.tools.processes import MIB
from benchmarks.tools.trial import Trial

FILE_MIB = 64
WAYS = {"no writer": 0, "syncs at the end": 1 << 30, "syncs each 64 MiB": 64, "syncs each MiB": 1}
"""For each row of the report, the MiB that the other writer writes between syncs; 0 disables it."""


def neighbour(trial: Trial, mib: int = 512, rate: float = 100.0, rounds: int = 5) -> None:
    """Measure the latency of a 1 KB write and fdatasync, as in a WAL, while the disk is busy.

    The write repeats every 10 ms. Meanwhile another thread writes 64 MiB files at `rate` MiB a
    second, like a node that catches up, and syncs them as often as each row says.
    """
    value = os.urandom(1000)
    for way, sync_mib in rounds * [*WAYS.items()]:
        with (
            tempfile.TemporaryDirectory(dir=trial.folder) as folder,
            open(f"{folder}/log", "wb", buffering=0) as log,
            ThreadPoolExecutor() as threads,
        ):
            writing, taken = threads.submit(_write_much, folder, mib, rate, sync_mib), []
            while wait([writing], 0.01).not_done:
                began = time.perf_counter()
                log.write(value)
                os.fdatasync(log)
                taken.append(time.perf_counter() - began)
            writing.result()
        trial.note(way, latencies(taken))


def _write_much(folder: str, mib: int, rate: float, sync_mib: int) -> None:
    piece, began = os.urandom(MIB), time.monotonic()
    with ExitStack() as stack:
        for done in range(mib):
            if done % FILE_MIB == 0:
                file = stack.enter_context(open(f"{folder}/{done}", "wb", buffering=0))
                stack.callback(os.fdatasync, file)
            if sync_mib:
                file.write(piece)
                if (done + 1) % sync_mib == 0:
                    os.fdatasync(file)
            time.sleep(max(0.0, began + done / rate - time.monotonic()))
