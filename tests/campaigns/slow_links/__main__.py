"""Runs each call and command that moves much data over a slow link of its own. Needs root.

Each must end with exact data. Its link may carry 1.5 times the values, in both directions together
and with all headers, besides one page that an iterator gives up at its timeout.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from cute_logger import AsyncClient, Record
from cute_logger.client.api.base import DEFAULT_TIMEOUT_S
from cute_logger.testing.cluster import ProcessCluster
from support.netns import Network
from support.processes import PATIENT

from .programs import BATCH, VALUES, cute
from .sites import far_program, hub_cluster

ROUND_TRIP_S = 0.15
RATIO_MAX = 1.5
CASE_S = 400
START_S = 3
"""Time between the starts of two cases, which take most of their CPU time."""
SMALL_STREAMS = 50
"""Number of further streams in a backup, which it fetches concurrently."""
SMALL = VALUES[:40]


@dataclass(frozen=True)
class Case:
    program: str
    kind: Literal["write", "read", "history", "backup"]
    stream: str = "events"
    """The stream to read, or to resemble. `batch` has one batch, and `zstd` compressed ones."""

    def __str__(self) -> str:
        return f"{self.program}:{self.stream}"

    @property
    def values(self) -> list[bytes]:
        return BATCH if self.stream == "batch" else VALUES

    @property
    def payload_bytes(self) -> int:
        others = SMALL * SMALL_STREAMS if self.kind == "backup" else []
        return sum(map(len, self.values + others))


CASES = [
    Case("cute_backup_create", "backup"),
    Case("cute_backup_follow", "backup"),
    Case("cute_history_copy", "history"),
    Case("read_iter", "read"),
    Case("read_iter", "read", "zstd"),
    Case("read_log", "read"),
    Case("read", "read", "batch"),
    Case("consume", "read"),
    Case("consume", "read", "batch"),
    Case("librdkafka_consumer", "read"),
    Case("filtered_tail", "read", "batch"),
    Case("tail_log", "read", "batch"),
    Case("work", "read"),
    Case("cute_read", "read"),
    Case("cute_search", "read"),
    Case("cute_export", "read"),
    Case("cute_export", "read", "batch"),
    Case("produce", "write", "batch"),
    Case("transact", "write", "batch"),
    Case("producer", "write"),
    Case("librdkafka_producer", "write"),
    Case("log_handler", "write"),
    Case("cute_produce", "write"),
    Case("cute_import", "write"),
    Case("cute_ship", "write"),
    Case("cute_ship_pipe", "write"),
    Case("cute_restore_stream", "write"),
]


async def fill(log: AsyncClient, stream: str, compression: str | None = None) -> None:
    for at in range(0, len(VALUES), 100):
        records = [Record(value, b"k") for value in VALUES[at : at + 100]]
        await log.produce(stream, records, create=True, compression=compression)


async def cute_at(cluster: ProcessCluster, *arguments: str | Path) -> None:
    """Run a command beside the cluster."""
    ca = [f"--ca={file}" for file in cluster.variables.values()]
    await asyncio.to_thread(cute, *arguments, "--server", ",".join(cluster.urls), *ca)


@dataclass
class Campaign:
    network: Network
    folder: Path
    cluster: ProcessCluster
    log: AsyncClient
    backed_up: ProcessCluster
    """A second cluster, which does not grow with the other cases."""
    is_through_follower: bool
    turns: asyncio.Semaphore
    starts: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def prepare(self, backed_up_log: AsyncClient) -> None:
        await fill(self.log, "events")
        await cute_at(self.cluster, "backup", "create", self.folder / "seed")
        await fill(self.log, "zstd", "zstd")
        await self.log.produce("batch", BATCH, create=True)
        await self.log.create_index("events", "by-key", "key")
        await cute_at(self.backed_up, "backup", "create", self.folder / "empty")
        for number in range(SMALL_STREAMS):
            await backed_up_log.produce(f"small-{number}", SMALL, create=True)
        await fill(backed_up_log, "events")

    async def run(self, link: str, case: Case, mbit: float) -> bool:
        """Run a case, print its line of the report, and return whether it passed."""
        async with self.turns:
            async with self.starts:
                await asyncio.sleep(START_S)
            try:
                seconds = await asyncio.wait_for(self._transfer(link, case, mbit), CASE_S)
                await self._check_data(link, case)
            except (AssertionError, TimeoutError, subprocess.CalledProcessError) as error:
                print(f"{case!s:30}{mbit:6g} FAILED: {error!r}", flush=True)
                return False
        sent, received = self.network.bytes_carried(link)
        allowed = RATIO_MAX * case.payload_bytes
        if case.program in ("read_iter", "read_log") and seconds > DEFAULT_TIMEOUT_S:
            allowed += DEFAULT_TIMEOUT_S * mbit * 125_000
        has_passed = sent + received <= allowed
        print(
            f"{case!s:30}{mbit:6g}{case.payload_bytes / seconds / 125_000:8.2f}{sent / 1e6:8.2f}"
            f"{received / 1e6:8.2f}{(sent + received) / case.payload_bytes:8.2f}",
            "" if has_passed else "FAILED: too much traffic",
            flush=True,
        )
        return has_passed

    async def _transfer(self, link: str, case: Case, mbit: float) -> float:
        """Run the case's program, and return its seconds."""
        cluster = self.backed_up if case.kind == "backup" else self.cluster
        folder = self.folder / link
        folder.mkdir()
        stream = f"{case.stream}-{link}" if case.kind == "write" else case.stream
        if case.kind == "write" and case.program != "cute_restore_stream":
            await self.log.create_stream(stream)
        if case.program == "cute_backup_follow":
            shutil.copytree(self.folder / "empty", folder / "copy")
        self.network.slow_down(link, mbit, ROUND_TRIP_S)
        urls = cluster.urls
        if self.is_through_follower and "kafka" not in case.program:
            follower = min(cluster.http.keys() - {await cluster.leader()})
            self.network.allow_only_port(link, cluster.http[follower])
            urls = [cluster.url(follower)]
        variables = cluster.variables | {"CUTE_SERVER": ",".join(urls)}
        async with far_program(self.network, link, variables, case.program, stream, folder) as far:
            output, _ = await far.communicate()
        assert far.returncode == 0, "the program failed"
        return float(output.split()[-1])

    async def _check_data(self, link: str, case: Case) -> None:
        if case.kind == "read":
            return
        stream, copy = f"{case.stream}-{link}", self.folder / link / "copy"
        if case.kind == "backup":
            source = (await self._backed_up_id(), "--as", stream)
            await cute_at(self.cluster, "backup", "restore-stream", copy, "events", *source)
        elif case.kind == "history":
            await cute_at(self.cluster, "import", stream, copy / "stream=events", "--create")
        records = [record async for record in self.log.read_iter(stream)]
        is_shipped = "ship" in case.program
        values = [each.json()["message"].encode() if is_shipped else each.value for each in records]
        assert values == case.values, f"the {len(values)} records differ from those sent"

    async def _backed_up_id(self) -> str:
        cluster = self.backed_up
        async with AsyncClient(cluster.urls, ca=cluster.variables.get("CUTE_CA")) as log:
            return f"--cluster-id={(await log.cluster()).cluster_id}"


async def run_all(options: argparse.Namespace, folder: Path) -> bool:
    cases = [case for case in CASES if any(text in str(case) for text in options.only)]
    runs = [(case, mbit) for mbit in options.mbit for case in cases]
    links = {f"link{number}": run for number, run in enumerate(runs)}
    with closing(Network(links)) as network, network.entered():
        async with (
            hub_cluster(folder / "main", *PATIENT, tls=options.tls) as (cluster, log),
            hub_cluster(folder / "other", *PATIENT, tls=options.tls) as (other, other_log),
        ):
            turns = asyncio.Semaphore(options.parallel)
            campaign = Campaign(network, folder, cluster, log, other, options.follower, turns)
            await campaign.prepare(other_log)
            print(f"{'case':30}  link  Mbit/s   MB up MB down   ratio", flush=True)
            return all(await asyncio.gather(*(campaign.run(n, *run) for n, run in links.items())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mbit", nargs="+", type=float, default=[1, 5], help="the links' rates")
    parser.add_argument("--only", nargs="+", default=[""], help="parts of the names of cases")
    parser.add_argument("--tls", action="store_true")
    parser.add_argument("--follower", action="store_true", help="reach no node but one follower")
    parser.add_argument("--parallel", type=int, default=9, help="cases that run at once")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        sys.exit(0 if asyncio.run(run_all(options, Path(folder))) else 1)


if __name__ == "__main__":
    main()
