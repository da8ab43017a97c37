"""A watchdog that enforces a memory limit on node processes, as a container would. Linux only."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from cute_logger.common.units import KiB, MiB
from cute_logger.testing.cluster import ProcessCluster


class NodeDied(AssertionError):
    """A node has exited, or was killed for exceeding its limit."""


def memory_of(pid: int) -> Counter[str]:
    """Return the sizes in a process's status, in bytes by name; all are 0 once it has exited."""
    fields = re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return Counter({name: int(size) * KiB for name, size in fields})


def peak_resident_bytes(pid: int) -> int:
    return memory_of(pid)["VmHWM"]


def peak_anonymous_bytes(pid: int) -> int:
    """Return the peak without the files that are mapped now, which the kernel could reclaim."""
    sizes = memory_of(pid)
    return max(sizes["RssAnon"], sizes["VmHWM"] - sizes["RssFile"])


class Watchdog:
    def __init__(
        self,
        cluster: ProcessCluster,
        limit_bytes: int,
        peak_of: Callable[[int], int] = peak_resident_bytes,
    ) -> None:
        self.peak_bytes = Counter[str]()
        """The peak of each node."""
        self.peak_bytes_with_sockets = Counter[str]()
        """The peak of each node's anonymous memory and sockets together, at `add_sockets`."""
        self._cluster = cluster
        self._limit_bytes = limit_bytes
        self._peak_of = peak_of

    async def watch(self) -> None:
        while True:
            self.check()
            await asyncio.sleep(0.05)

    def check(self) -> None:
        """Kill a node whose memory has ever exceeded the limit. Raises NodeDied if any has died."""
        for node, process in self._cluster.processes.items():
            if process.poll() is not None:
                raise NodeDied(f"{node} died: {self._cluster.log_of(node)[-2000:]}")
            peak_bytes = self._peak_of(process.pid)
            self.peak_bytes[node] = max(self.peak_bytes[node], peak_bytes)
            if peak_bytes > self._limit_bytes:
                process.kill()
                raise NodeDied(f"{node} was killed at {peak_bytes // MiB} MiB")

    def add_sockets(self, node: str, socket_bytes: int) -> None:
        """Kill a node that exceeds the limit with its sockets, as cgroup v2 does, and raise."""
        process = self._cluster.processes.get(node)
        if process is None or process.poll() is not None:
            return
        size = memory_of(process.pid)["RssAnon"] + socket_bytes
        self.peak_bytes_with_sockets[node] = max(self.peak_bytes_with_sockets[node], size)
        if size > self._limit_bytes:
            process.kill()
            raise NodeDied(f"{node} was killed at {size // MiB} MiB, with its sockets")

    def forget_peaks(self) -> None:
        """Measure the peaks from now on."""
        for process in self._cluster.processes.values():
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        self.peak_bytes.clear()
        self.peak_bytes_with_sockets.clear()
        self.check()
