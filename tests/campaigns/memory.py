"""Endless keyed appends to three nodes whose memory limit a watchdog enforces. Linux only.

The appends must get a warning and then refusals. All nodes must restart with that state, an empty
one must catch up, and the runbook's remedy must bring the appends back. Further rounds show that
the freed memory is reused.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import re
import shutil
import tempfile
from collections import Counter
from pathlib import Path

from cute_logger import AsyncClient
from cute_logger.common.units import MiB
from cute_logger.testing.cluster import HOST, ProcessCluster
from support import door
from support.processes import PATIENT
from support.runbooks import Runbook
from support.watchdog import Watchdog

STREAMS = [f"tenant-{number}" for number in range(10)]
KEEP_KEYS = {"dedupe.window.ms": 86_400_000, "dedupe.max.entries": 1_000_000}
WIDTH = 500
"""Appends in flight."""
DEADLINE_S = 600


class Campaign:
    def __init__(self, cluster: ProcessCluster, limit_bytes: int, key_length: int) -> None:
        self._cluster = cluster
        self.watchdog = Watchdog(cluster, limit_bytes)
        self._keys = (str(number).zfill(key_length) for number in itertools.count())
        self._acknowledged = Counter[str]()

    async def run(self, log: AsyncClient, rounds: int) -> None:
        for stream in STREAMS:
            await log.create_stream(stream, KEEP_KEYS)
        for _ in range(rounds):
            await self._fill(log)
            await self._restart_all()
            await self._replace_follower()
            await log.produce(STREAMS[0], "no key")
            self._acknowledged[STREAMS[0]] += 1
            await self._follow_runbook(log)
        for stream in STREAMS:
            page = await log.read_page(stream, -1, limit=1, consistency="linearizable")
            assert page.high_watermark == self._acknowledged[stream], stream
        self._report("the streams hold exactly the acknowledged records")

    async def _fill(self, log: AsyncClient) -> None:
        leader = await self._cluster.leader()
        is_warned = False
        while await self._append(leader) == WIDTH:
            if not is_warned and await _has_warning(log):
                is_warned = True
                self._report("warning")
        assert is_warned, "the refusals came without a warning"
        self._report("refusals")

    async def _restart_all(self) -> None:
        self._cluster.kill()
        self._cluster.start()
        assert await self._append(await self._cluster.leader(DEADLINE_S)) == 0
        self._report("all nodes restarted after a kill, and still refuse")

    async def _replace_follower(self) -> None:
        leader = await self._cluster.leader()
        follower = next(node for node in self._cluster.http if node != leader)
        self._cluster.kill(follower)
        shutil.rmtree(self._cluster.data_of(follower))
        self._cluster.start(follower)
        await self._cluster.leader(DEADLINE_S)
        self._report(f"{follower} caught up from an empty disk")

    async def _follow_runbook(self, log: AsyncClient) -> None:
        """Shorten the window of the stream that doctor names, until the warning has gone."""
        async with asyncio.timeout(DEADLINE_S):
            while await _has_warning(log):
                runbook = Runbook("memory", self._cluster, {"1h": "1s"})
                diagnosis = " ".join((await runbook.do(code=None)).split())
                if named := re.search(r"stream (\S+) has the most", diagnosis):
                    runbook.here["orders"] = named[1]
                    await runbook.do()
                await asyncio.sleep(1)
        assert await self._append(await self._cluster.leader()) == WIDTH
        self._report("the runbook's remedy brought the appends back")
        for stream in STREAMS:
            await log.alter_stream(stream, KEEP_KEYS)

    async def _append(self, leader: str) -> int:
        """Send `WIDTH` appends with new keys, and return how many were acknowledged."""
        streams = {number: STREAMS[number % len(STREAMS)] for number in range(1, WIDTH + 1)}
        batch = door.batch(b"paid")
        frames = [
            door.append(
                n, batch, stream=stream, idempotency_key=next(self._keys), timeout_ms=60_000
            )
            for n, stream in streams.items()
        ]
        async with door.door((HOST, self._cluster.http[leader])) as end:
            await end.frame()  # the greeting
            end.send(*frames)
            responses = await end.frames(WIDTH)
        for number, response in responses.items():
            if "problem" in response.body():
                assert response.problem().get("limit") == "memory", response.problem()
                del streams[number]
        self._acknowledged.update(streams.values())
        return len(streams)

    def _report(self, event: str) -> None:
        count = self._acknowledged.total()
        peak_bytes = max(self.watchdog.peak_bytes.values(), default=0)
        print(f"{count:>10,} appends, peak {peak_bytes // MiB:>4} MiB: {event}", flush=True)


async def _has_warning(log: AsyncClient) -> bool:
    return any(finding.code == "limit_memory" for finding in (await log.cluster()).findings)


async def main(options: argparse.Namespace, folder: Path) -> None:
    # With so little log, the empty node needs a snapshot.
    settings = (
        f"--memory-limit={options.mib}MiB",
        "--wal-retain-bytes=0",
        "--wal-segment-bytes=4MiB",
    )
    async with (
        ProcessCluster.running(folder, *PATIENT, *settings) as cluster,
        AsyncClient(cluster.urls, timeout=DEADLINE_S) as log,
        asyncio.TaskGroup() as tasks,
    ):
        campaign = Campaign(cluster, options.mib * MiB, options.key_length)
        watchdog = tasks.create_task(campaign.watchdog.watch())
        await campaign.run(log, options.rounds)
        watchdog.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=256, help="each node's memory limit")
    parser.add_argument("--key-length", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=2)
    with tempfile.TemporaryDirectory(prefix="cute-memory-") as scratch:
        asyncio.run(main(parser.parse_args(), Path(scratch)))
