"""Memory and CPU time of local processes."""

from __future__ import annotations

import os
from collections.abc import Iterable

MIB = 1 << 20
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def rss_mib(pid: int) -> float:
    with open(f"/proc/{pid}/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / MIB


def anonymous_mib(pid: int) -> float:
    """Return the resident memory, excluding mapped files, which the kernel can reclaim."""
    return int(read_text(f"/proc/{pid}/status").partition("RssAnon:")[2].split()[0]) / 1024


def rss_mib_of(pids: Iterable[int]) -> float:
    return sum(map(rss_mib, pids))


def cpu_s(pid: int) -> float:
    """Return the CPU time of a running process, including its threads but not its children."""
    with open(f"/proc/{pid}/stat") as stat:
        fields = stat.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def cpu_s_of(pids: Iterable[int]) -> float:
    return sum(map(cpu_s, pids))


def machine_cpu_s() -> tuple[float, float]:
    """Return the used and the total CPU seconds since the machine booted."""
    with open("/proc/stat") as stat:
        ticks = [int(field) for field in stat.readline().split()[1:9]]
    idle = ticks[3] + ticks[4]
    return (sum(ticks) - idle) / TICKS_PER_S, sum(ticks) / TICKS_PER_S


def read_text(path: str) -> str:
    with open(path) as file:
        return file.read()
