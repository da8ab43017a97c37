"""Three real nodes, each with its own network namespace and disk, for fault injection."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from cute_logger.testing.drill.checks import check_history
from cute_logger.testing.drill.observations import Violation

from . import disks, netns
from .clocks import Clock
from .disks import MIB, Disk
from .load import Load
from .netns import Network
from .ports import free_ports
from .processes import http
from .tracing import Injection
from .waiting import until

NAMES: Final = ("n1", "n2", "n3")
DISK_BYTES: Final = 512 * MIB
SETTINGS: Final = (
    "--insecure",
    *("--wal-segment-bytes", "1MiB"),
    *("--checkpoint-bytes", "1MiB"),
    *("--checkpoint-period", "1s"),
    *("--disk-reserve", "8MiB"),
)
"""Small files and frequent checkpoints, so that a fault hits every kind of file operation."""
SEGMENT_BYTES: Final = 64 * 1024


def why_not() -> str | None:
    """Return why this machine cannot run the fault-injection cluster (`Arena`), or None."""
    return netns.why_not() or disks.why_not()


class Arena:
    """A running cluster in which each node has its own network namespace, disk and clock.

    `close` removes all processes, namespaces, mounts and loop devices.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.injections: dict[str, Injection] = {}
        self._closing = contextlib.ExitStack()
        self._streams = (f"load-{number}" for number in itertools.count(1))
        try:
            self.network = self._closing.enter_context(contextlib.closing(Network(NAMES)))
            self.disks = {name: self._disk(name) for name in NAMES}
            self.clocks = {name: Clock(folder / f"{name}.clock") for name in NAMES}
            sites = {name: self._site(name) for name in NAMES}
            self.cluster = ProcessCluster(
                folder, len(NAMES), SETTINGS, sites, ports=free_ports(2 * len(NAMES))
            )
            self._closing.callback(self.cluster.stop)
            self._closing.callback(self.stop_injecting)
            self.cluster.start()
        except BaseException:
            self.close()
            raise

    def _disk(self, name: str) -> Disk:
        disk = Disk(self.folder / f"disk-{name}", DISK_BYTES)
        return self._closing.enter_context(contextlib.closing(disk))

    def _site(self, name: str) -> Site:
        prefix = (*self.network.prefix(name), *self.clocks[name].prefix)
        return Site(self.network.hosts[name], self.disks[name].root, prefix)

    def close(self) -> None:
        self._closing.close()

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Enter the clients' network namespace."""
        with self.network.entered():
            yield

    def followers(self, leader: str) -> list[str]:
        return [name for name in NAMES if name != leader]

    def is_running(self, name: str) -> bool:
        return self.cluster.processes[name].poll() is None

    def lose_power(self, *names: str) -> None:
        """Cut the power of the named nodes at the same moment, then remount their disks."""
        for name in names:
            self.disks[name].lose_power()
        self.cluster.kill(*names)
        for name in names:
            self.disks[name].remount()

    def inject(self, name: str, calls: str, action: str) -> Injection:
        """Inject faults into a node's system calls until `stop_injecting`."""
        log = self.folder / f"{name}.strace"
        self.injections[name] = Injection(self.cluster.processes[name].pid, calls, action, log)
        return self.injections[name]

    def stop_injecting(self) -> None:
        while self.injections:
            self.injections.popitem()[1].stop()

    async def exit_code(self, name: str, deadline_s: float) -> int | None:
        """Wait for the process to exit; return its exit code, or None at the deadline."""
        process = self.cluster.processes[name]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline_s):
                while process.poll() is None:
                    await asyncio.sleep(0.002)
        return process.poll()

    async def agreed_leader(self) -> str:
        """Wait until all nodes name one leader, even those that a fault keeps from being ready."""

        async def leader_of_all() -> str | None:
            responses = [await http("GET", f"{url}/v1/cluster") for url in self.cluster.urls]
            leaders = {status.get("leader") for _, status, _ in responses}
            return leaders.pop() if len(leaders) == 1 else None

        return await until(leader_of_all, "all nodes name one leader")

    async def term(self) -> int:
        """The leader's term."""
        async with AsyncClient(self.cluster.urls) as client:
            return (await client.cluster()).term

    def repair(self) -> None:
        """Undo every fault, and start the nodes that are not running."""
        self.stop_injecting()
        self.network.heal()
        for name in NAMES:
            self.clocks[name].jump(0)
            self.disks[name].make_room()
            if self.is_running(name):
                self.cluster.signal(signal.SIGCONT, name)
            else:
                self.cluster.start(name)

    @contextlib.asynccontextmanager
    async def loaded(self) -> AsyncIterator[Load]:
        """Run a `Load` on a new stream before, during and briefly after the block."""
        await self.cluster.leader()
        stream = next(self._streams)
        async with AsyncClient(self.cluster.urls) as client:
            await client.create_stream(stream, {"segment.bytes": SEGMENT_BYTES})
        load = Load(self.cluster.urls, stream)
        running = asyncio.create_task(load.run())
        try:
            await load.goes_on()
            load.strike()
            yield load
            await load.goes_on()
        finally:
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running

    async def violations(self, load: Load) -> list[Violation]:
        """Check all nodes' records against the load's responses; return the violations."""
        await self.cluster.leader()
        served = await load.served_by(*self.cluster.urls)
        by_node = dict(zip(NAMES, served, strict=True))
        return check_history(load.seen, {load.stream: by_node}, load.stream)
