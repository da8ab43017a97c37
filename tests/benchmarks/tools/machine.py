"""Describe this machine: its hardware, how busy it is, and how long an fsync takes."""

from __future__ import annotations

import os
import platform
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.tools.processes import machine_cpu_s

BLOCK_BYTES = 4096


def description() -> dict[str, str]:
    """Return a description of the machine that is short enough for a table heading."""
    return {
        "processor": f"{os.cpu_count()} × {_processor()}",
        "memory": f"{os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES') / 2**30:.0f} GiB",
        "kernel": f"Linux {platform.release()}",
        "python": platform.python_version(),
    }


def _processor() -> str:
    with open("/proc/cpuinfo") as cpuinfo:
        for line in cpuinfo:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def busy_share(seconds: float = 1.0) -> float:
    """Return the share of all CPUs that is currently in use, from 0 to 1."""
    used, whole = machine_cpu_s()
    time.sleep(seconds)
    used_now, whole_now = machine_cpu_s()
    return (used_now - used) / (whole_now - whole)


def fsync_ms(folder: Path, rounds: int = 500) -> float:
    """Return the median time to append a block to a file in `folder`, and to fdatasync it.

    This needs an idle machine: on a busy CPU, an fdatasync waits for the next scheduler tick.
    """
    block, seconds = os.urandom(BLOCK_BYTES), []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        for _ in range(rounds):
            started = time.perf_counter()
            file.write(block)
            os.fdatasync(file.fileno())
            seconds.append(time.perf_counter() - started)
    return 1000 * statistics.median(seconds)
