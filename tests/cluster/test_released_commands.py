"""The newest release's long-running and scheduled commands keep working during an upgrade.

They run on other machines, so nobody upgrades them with the nodes, and the level rises by itself.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from cute_logger.client import AsyncClient
from cute_logger.client.api.backups import BackupCalls
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.raft_entries import RaftEntries
from cute_logger.testing.cluster import CUTE, ProcessCluster, Site
from support.archives import following, until_archived
from support.builds import (
    command_of,
    variables_of,
)
from support.command import Finished, cute, cute_here
from support.log_files import numbered, write
from support.parquet import rows_in
from support.releases import BY_VERSION, NEWEST, Release
from support.waiting import DEADLINE_S, until

from .test_rolling_upgrade import SMALL_LOG

ROOT_TOKEN = "r" * 40


class Operations:
    """The commands of one release, around a cluster with TLS and tokens."""

    def __init__(self, nodes: ProcessCluster, client: AsyncClient, release: Release) -> None:
        self.nodes, self.client, self.folder = nodes, client, nodes.folder
        self.backups, self.history = self.folder / "backups", self.folder / "history"
        self.access = nodes.variables | {"CUTE_SERVER": ",".join(nodes.urls)}
        self.released = self.access | variables_of(command_of(release))
        self.lines: list[str] = []

    async def run(self, *words: object) -> Finished:
        return await cute(*map(str, words), **self.released)

    @contextmanager
    def shipping(self) -> Iterator[subprocess.Popen[bytes]]:
        write(self.folder / "app.log", [])
        command = [*CUTE, "ship", "logs", str(self.folder / "app.log"), "--follow"]
        with subprocess.Popen(command, env=os.environ | self.released) as process:
            try:
                yield process
            finally:
                process.kill()

    async def log_lines(self) -> None:
        """Write lines to the shipped file, and wait until they are stored and archived."""

        async def is_shipped() -> bool:
            records = await self.client.read("logs", consistency="linearizable")
            return len(records) >= len(self.lines)

        self.lines += write(self.folder / "app.log", numbered(len(self.lines), 5))
        await until(is_shipped)
        await until_archived(self.backups, self.client)

    async def run_timers(self) -> None:
        for done in await asyncio.gather(
            self.run("backup", "create", self.backups, "--keep=30d"),
            self.run("history", "copy", "logs", self.history),
        ):
            assert done.code == 0, done.stderr

    async def upgrade(self, name: str) -> None:
        self.nodes.signal(signal.SIGTERM, name)
        assert await asyncio.to_thread(self.nodes.processes[name].wait, DEADLINE_S) == 0
        self.nodes.sites[name] = replace(self.nodes.sites[name], prefix=())
        self.nodes.start(name)
        await self.nodes.leader()

    async def drop_log(self) -> None:
        """Append until no node has the entries that a stopped archiver needs next."""
        needed = (await self.client.cluster()).commit_index + 1
        async with asyncio.timeout(DEADLINE_S):
            for url in self.nodes.urls:
                async with connect(self.nodes, url) as node:
                    read = partial(BackupCalls(node).log, needed, timeout=DEADLINE_S)
                    while RaftEntries.decode(await read()).first <= needed:
                        await self.client.produce("filler", os.urandom(500_000), create=True)
                        await asyncio.sleep(0.1)

    async def findings(self) -> list[str]:
        findings = (await self.client.cluster()).findings
        return [each.code for each in findings if each.runbook == "backups"]


def connect(nodes: ProcessCluster, *urls: str) -> AsyncClient:
    ca = nodes.variables["CUTE_CA"]
    return AsyncClient([*urls], ca=ca, token=ROOT_TOKEN, timeout=DEADLINE_S)


async def test_backups_archive_history_and_shipper_outlive_the_upgrade(tmp_path: Path) -> None:
    release = BY_VERSION[NEWEST]

    class ReleasedCluster(ProcessCluster):
        def __init__(self, folder: Path, *arguments: Any, **options: Any) -> None:
            site = Site("127.0.0.1", folder, command_of(release))
            super().__init__(folder, *arguments, dict.fromkeys(("n1", "n2", "n3"), site), **options)

    running = ReleasedCluster.running(tmp_path, *SMALL_LOG, tls=True, root_token=ROOT_TOKEN)
    async with running as nodes, connect(nodes, *nodes.urls) as client:
        site, log = Operations(nodes, client, release), tmp_path / "follow.log"

        async def has_risen() -> bool:
            return (await client.cluster()).feature_level == NEWEST_LEVEL

        await client.create_stream("logs")
        with site.shipping() as shipper:
            with following(site.backups, log, site.released, "--every=100ms") as archiver:
                await site.log_lines()
                for name in nodes.http:
                    if name == "n3":
                        await site.run_timers()
                        assert (await site.run("backup", "verify", site.backups)).code == 0
                    await site.upgrade(name)
                    await site.log_lines()
                await until(has_risen)
                await site.log_lines()
                await site.run_timers()
                assert archiver.poll() is None

            await site.drop_log()
            with following(site.backups, log, site.released, "--every=100ms"):
                await until(lambda: "continuing from the backup" in log.read_text())
                await site.log_lines()
            assert shipper.poll() is None

        copied = await site.run("history", "copy", "logs", site.history)
        assert copied.code == 0, copied.stderr
        verified = await site.run("backup", "verify", site.backups)
        knows_level = release.level == NEWEST_LEVEL
        expected = (0, []) if knows_level else (1, ["verification_unconfirmed"])
        assert (verified.code, await site.findings()) == expected
        verified = await cute_here("backup", "verify", str(site.backups), **site.access)
        assert verified.code == 0, verified.stdout
        assert await site.findings() == []

    data = str(tmp_path / "restored")
    target = "--data", data, "--id=n1", "--cluster=n1=127.0.0.1:1"
    restored = await cute_here("backup", "restore", str(site.backups), *target)
    assert restored.code == 0, restored.stderr
    exported = (await cute_here("log", "export", data, "--stream=logs")).stdout.splitlines()
    for values in (
        [json.loads(each)["value"] for each in exported],
        [row.value for row in rows_in(site.history, "logs")],
    ):
        assert [json.loads(each)["message"] for each in values] == site.lines
