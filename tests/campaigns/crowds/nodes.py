"""The nodes of any build under a memory limit, with the streams and the state that a run needs."""

from __future__ import annotations

import asyncio
import itertools
import random
import re
import ssl
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Literal, Self

import aiohttp

from cute_logger import AsyncClient
from cute_logger.common.units import MiB
from cute_logger.testing.cluster import CUTE, HOST, ProcessCluster, Site
from support import door
from support.processes import http
from support.watchdog import Watchdog, peak_anonymous_bytes

from .connection import Connection
from .protocols import body_of, get, greet_with_frames, next_frame
from .records import Source, WrongResult, create_source

Role = Literal["any", "leader", "follower"]
SINK = "sink"
"""The topic that writers append to."""
SINK_PARTITIONS = 3
DEADLINE_S = 600
_PATIENT = (
    "--election-timeout-min=4s",
    "--election-timeout-max=6s",
    "--check-quorum=6s",
    "--keep-slow-leader",
)
"""Settings under which a crowd that shares the nodes' cores causes no change of leader."""
_SOCKETS_S = 0.5
"""Interval between two measurements of the sockets' memory."""
_KEY_STREAMS = [f"keys-{number}" for number in range(10)]
_KEYS_IN_FLIGHT = 1_000


def count_for(roles: Iterable[Role]) -> int:
    """Return the smallest number of nodes that has these roles."""
    return 2 if "follower" in roles else 1


class Nodes:
    def __init__(self, cluster: ProcessCluster, limit_bytes: int) -> None:
        self.cluster = cluster
        self.trust = cluster.trust if isinstance(cluster.trust, ssl.SSLContext) else None
        self.watchdog = Watchdog(cluster, limit_bytes, peak_anonymous_bytes)
        self.sources: list[Source] = []
        self.leader = ""
        self.serving: list[str] = []
        """The nodes at which a client that needs no certain role connects."""
        self._limit_bytes = limit_bytes

    @classmethod
    @asynccontextmanager
    async def running(
        cls, cute: str | None, *settings: str, count: int, tls: bool, mib: int
    ) -> AsyncIterator[Self]:
        """Yield nodes that have a leader. `cute` is another build's command, or None."""
        with tempfile.TemporaryDirectory(prefix="cute-crowds-") as scratch:
            folder, names = Path(scratch), [f"n{number}" for number in range(1, count + 1)]
            certificates = folder / "certificates" if tls else None
            if tls:
                named = [f"--node={name}={HOST}" for name in names]
                command = [*CUTE, "certs", "init", certificates, *named]
                await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
            prefix = ("sh", "-c", f'shift {len(CUTE)}; exec "$0" "$@"', cute) if cute else ()
            sites = dict.fromkeys(names, Site(HOST, folder, prefix))
            settings = (*_PATIENT, f"--memory-limit={mib}MiB", *settings)
            nodes = cls(ProcessCluster(folder, count, settings, sites, certificates), mib * MiB)
            try:
                await nodes.restart()
                yield nodes
            finally:
                nodes.cluster.kill(*nodes.cluster.processes)

    async def restart(self) -> None:
        """Start new processes, which hold nothing of earlier clients. Clients use the leader."""
        self.cluster.stop()
        self.cluster.start()
        await self.find_leader()
        self.serving = [self.leader]

    async def find_leader(self) -> None:
        self.leader = await self.cluster.leader(DEADLINE_S)

    async def ask_for_leader(self) -> None:
        """Adopt the leader that a serving node names, without waiting for the others to agree."""
        with suppress(aiohttp.ClientError, OSError):
            url = f"{self.cluster.url(self.serving[0])}/readyz"
            _, _, headers = await http("GET", url, ssl=self.cluster.trust)
            self.leader = headers.get("Cute-Leader") or self.leader

    def port_for(self, role: Role, rng: random.Random) -> int:
        followers = [name for name in self.cluster.processes if name != self.leader]
        names = {"any": self.serving, "leader": [self.leader], "follower": followers}[role]
        return self.cluster.http[rng.choice(names)]

    def client(self, url: str | None = None) -> AsyncClient:
        """Return a patient client; with `url`, one with the default settings for that address."""
        ca = self.cluster.variables.get("CUTE_CA")
        if url is not None:
            return AsyncClient(url, ca=ca)
        return AsyncClient(self.cluster.urls, ca=ca, timeout=DEADLINE_S)

    async def create_streams(
        self, *, sources: int = 16, batches: int = 1, keeps_appends: bool = False
    ) -> None:
        """Create the streams of readers and writers. By default they exceed the batch cache."""
        retention = {"retention.bytes": "64MiB", "segment.bytes": "16MiB"}
        async with self.client() as log:
            await log.create_stream(
                SINK, {} if keeps_appends else retention, partitions=SINK_PARTITIONS
            )
            for number in range(sources):
                self.sources.append(await create_source(log, f"tenant-{number:02}", batches))
        for name in self.cluster.processes:
            await self._until_searchable(name)

    async def _until_searchable(self, node: str) -> None:
        url = f"{self.cluster.url(node)}/v1/indexes?consistency=linearizable"
        async with asyncio.timeout(DEADLINE_S):
            while True:
                status, body, _ = await http("GET", url, ssl=self.cluster.trust)
                if status == 200 and all(
                    each["state"] == "ready" and not each["lag"]
                    for (each,) in body["streams"].values()
                ):
                    return
                await asyncio.sleep(0.2)

    async def fill_state(self, percent: int) -> None:
        """Add idempotency keys until the leader needs `percent` of its limit, or refuses them."""
        if not percent:
            return
        keys, batch = (str(number).zfill(255) for number in itertools.count()), door.batch(b"paid")
        async with self.client() as log:
            for stream in _KEY_STREAMS:
                await log.create_stream(stream, {"dedupe.max.entries": 1_000_000})
        with closing(await self.connect_to_leader()) as end:
            await greet_with_frames(end)
            for stream in itertools.cycle(_KEY_STREAMS):
                self.watchdog.check()
                if percent < 100 and await self.state_percent() >= percent:
                    return
                head = {"stream": stream, "timeout_ms": 60_000}
                frames = [
                    door.append(number + 1, batch, idempotency_key=next(keys), **head)
                    for number in range(_KEYS_IN_FLIGHT)
                ]
                await end.send(b"".join(frames))
                try:
                    for _ in frames:
                        await end.read((await next_frame(end))[1])
                except WrongResult as refusal:
                    if "not enough memory" not in str(refusal):
                        raise
                    return

    async def state_percent(self) -> float:
        """Return the share of its limit that the leader says it needs."""
        with closing(await self.connect_to_leader()) as end:
            metrics = b"".join([piece async for piece in body_of(end, get("/metrics", "*/*"))])
        used = re.search(rb'cute_limit_used{limit="memory".*} (\S+)', metrics)
        return 100 * float(used[1]) / self._limit_bytes

    async def connect_to_leader(self) -> Connection:
        return await Connection.open(self.cluster.http[self.leader], self.trust)

    async def watch(self) -> None:
        """Run the watchdog, with the sockets' memory, until cancelled. Raises NodeDied."""
        while True:
            for node, port in self.cluster.http.items():
                self.watchdog.add_sockets(node, await _socket_bytes(port))
            with suppress(TimeoutError):
                await asyncio.wait_for(self.watchdog.watch(), _SOCKETS_S)


async def _socket_bytes(port: int) -> int:
    """Return the kernel's memory for the connections that were accepted at `port`."""
    command = ["ss", "--tcp", "--memory", "--numeric", f"sport = :{port}"]
    listing = await asyncio.to_thread(subprocess.check_output, command, text=True)
    queues = re.findall(r"skmem:\(r(\d+),.*?,w(\d+),", listing)
    return sum(int(received) + int(unsent) for received, unsent in queues)
