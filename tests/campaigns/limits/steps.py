"""The steps of a cluster at one limit. Only followers stop, so no election is planned."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress

import aiohttp

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster

from .calls import Append, Failure, NodeCalls, packed
from .filling import FILLS, GROUP, STREAM, Filled
from .monitor import Monitor
from .results import MEMORY_MIB_MAX, Result

SETTINGS = (
    f"--memory-limit={MEMORY_MIB_MAX}MiB",
    "--wal-retain-bytes=8MiB",
    "--wal-segment-bytes=4MiB",
)
"""A short log lets a node need a snapshot even at a small fraction."""
READY_S = 600
UI_PATHS = (
    "/v1/cluster",
    "/v1/cluster/members/n1?since=0",
    "/v1/streams?totals=1&limit=100",
    "/v1/streams?totals=1&limit=100&contains=99",
    "/v1/streams?totals=1&limit=500&prefer=recent",
    f"/v1/streams/{STREAM}",
    f"/v1/streams/{STREAM}/records?order=desc&limit=100",
    f"/v1/streams/{STREAM}/indexes",
    f"/v1/streams/{STREAM}/hints",
    "/v1/log?streams=*&order=desc&limit=100",
    "/v1/group-notes",
    "/v1/groups?limit=100&waits=1&totals=1",
    f"/v1/groups?streams={STREAM}&limit=100&waits=1&totals=1",
    f"/v1/groups/{GROUP}?waits=1",
    f"/v1/groups/{GROUP}/streams/{STREAM}/jobs",
    "/v1/indexes?limit=100",
    "/v1/dead-letters",
)
_FILLER = "filler"
_FETCHED = "fetched a snapshot"


class Run:
    def __init__(
        self,
        cluster: ProcessCluster,
        http: aiohttp.ClientSession,
        settings: Sequence[str],
        limit: str,
        fraction: float,
    ) -> None:
        self._cluster = cluster
        self._http = http
        self._settings = settings
        self._limit = limit
        self._fraction = fraction
        self._monitor = Monitor(cluster, http)
        self._cute = self._monitor.cute
        self._backups = cluster.folder / "backups"
        self._filled: Filled | None = None

    async def run(self) -> Result:
        """Take and print every step, even after one has failed."""
        result = Result(f"{self._fraction:g} of the limit on {self._limit}")
        print(result.state, flush=True)
        for action in (
            self.prepare,
            self.fill,
            self.add_members,
            self.list,
            self.doctor,
            self.web_ui,
            self.restart,
            self.catch_up,
            self.replace,
            self.back_up,
            self.verify,
            self.restore,
        ):
            step = await self._monitor.measure(action)
            result.steps[step.name] = step
            print(step, flush=True)
        if self._filled is not None:
            result.state = self._filled.description
        return result

    async def prepare(self) -> None:
        leader = await self._leader()
        await leader.create([STREAM, _FILLER])
        await leader.append([Append(STREAM, packed())])
        await leader.write("PUT", f"/v1/groups/{GROUP}/streams/{STREAM}/offset", {"offset": 0})

    async def fill(self) -> None:
        self._filled = await FILLS[self._limit](await self._leader(), self._fraction)

    async def add_members(self) -> None:
        """Add the nodes that took no part in the filling, if any."""
        cluster = self._cluster
        async with AsyncClient(cluster.url("n1")) as client:
            for name in sorted(cluster.raft.keys() - cluster.processes.keys()):
                cluster.start(name)
                await client.add_member(name, f"127.0.0.1:{cluster.raft[name]}", timeout=READY_S)
                await cluster.leader(READY_S)

    async def list(self) -> None:
        await self._cute("stream", "ls")
        await self._cute("group", "ls")
        await (await self._leader()).list_with_kafka()

    async def doctor(self) -> None:
        await self._cute("doctor", codes=(0, 1))  # it warns of a limit that is reached

    async def web_ui(self) -> None:
        leader = await self._leader()
        for path in UI_PATHS:
            with self._monitor.recording_errors():
                await leader.download(path)

    async def restart(self) -> None:
        name = await self._follower()
        process = self._cluster.processes[name]
        process.terminate()
        await asyncio.to_thread(process.wait, READY_S)
        self._cluster.start(name)
        await self._cluster.leader(READY_S)

    async def catch_up(self) -> None:
        """Let a node that has the state miss more than the leader's log."""
        name = await self._follower()
        leader = await self._leader()
        self._cluster.kill(name)
        try:
            stored = 0
            for _ in range(32):
                stored += await leader.append([Append(_FILLER, packed(os.urandom(1 << 19)))])
            await leader.write("POST", f"/v1/streams/{_FILLER}/trim", {"before": stored})
            await leader.download("/v1/backup/checkpoint")
        finally:
            await self._start_with_snapshot(name)

    async def replace(self) -> None:
        name = await self._follower()
        self._cluster.kill(name)
        # Deleting many files would take longer than the catch-up.
        self._cluster.data_of(name).rename(self._cluster.folder / "replaced")
        self._cluster.joining.add(name)
        await self._start_with_snapshot(name)

    async def back_up(self) -> None:
        """Take two backups with an archive between them, so that `verify` replays and compares."""
        location = str(self._backups)
        await self._cute("backup", "create", location)
        archiver = asyncio.create_task(self._cute("backup", "follow", location, "--every=1s"))
        try:
            await self._cute("backup", "create", location)
            index = (await (await self._leader()).metrics())["cute_applied_index"]
            while not archiver.done() and self._archived_index() < index:
                await asyncio.sleep(0.5)
        finally:
            archiver.cancel()
            with suppress(asyncio.CancelledError):
                await archiver

    async def verify(self) -> None:
        await self._cute("backup", "verify", str(self._backups))

    async def restore(self) -> None:
        """Restore a new cluster of one node, start it, and check that it has the state."""
        folder = self._cluster.folder / "restored"
        folder.mkdir()
        restored = ProcessCluster(folder, 1, tuple(self._settings))
        target = f"--data={restored.data_of('n1')}", f"--cluster=n1=127.0.0.1:{restored.raft['n1']}"
        await self._cute("backup", "restore", str(self._backups), "--id=n1", *target)
        restored.start()
        try:
            url = restored.url(await restored.leader(READY_S))
            await self._monitor.observe("restored", restored.processes["n1"].pid, url)
            if self._filled and not await self._filled.is_complete(NodeCalls(self._http, url)):
                raise Failure(f"the restored node lacks some of the {self._filled.description}")
        finally:
            restored.kill()

    async def _leader(self) -> NodeCalls:
        return NodeCalls(self._http, self._cluster.url(await self._cluster.leader(READY_S)))

    async def _follower(self) -> str:
        return max(self._cluster.processes.keys() - {await self._cluster.leader(READY_S)})

    async def _start_with_snapshot(self, name: str) -> None:
        before = self._cluster.log_of(name).count(_FETCHED)
        self._cluster.start(name)
        await self._cluster.leader(READY_S)
        if self._cluster.log_of(name).count(_FETCHED) == before:
            raise Failure(f"expected {name} to fetch a snapshot")

    def _archived_index(self) -> int:
        pieces = (path for path in self._backups.glob("archive/*/0*") if path.suffix != ".partial")
        return max((int(path.name.split(".")[1]) for path in pieces), default=0)
