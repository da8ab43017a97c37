"""Runs each call and command that moves much data over a slow link of its own. Needs root.

Each must end with exact data. Its link may carry 1.5 times the values, in both directions together
and with all headers, besides one page that an iterator gives up at its timeout.

A second part, `table`, compares this client with that of the previous release behind proxies.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from contextlib import closing
from dataclasses import dataclass, field
from itertools import compress, groupby
from pathlib import Path
from typing import Literal

from cute_logger import AsyncClient, Record
from cute_logger.client.api.base import DEFAULT_TIMEOUT_S
from cute_logger.replication.levels import OLDEST_RELEASE
from cute_logger.testing.cluster import ProcessCluster
from support.netns import Network
from support.processes import PATIENT
from support.releases import versions

from .programs import BATCH, JOBS, VALUES, cute, restore_arguments
from .sites import far_program, hub_cluster
from .table import run_table
from .table_rows import ROWS

PARTS = ("transfers", "table")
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
    Case("work", "read", "jobs"),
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
    Case("cute_backup_create", "backup"),
    Case("cute_backup_follow", "backup"),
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
    is_through_follower: bool
    turns: asyncio.Semaphore
    starts: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def prepare_backups(self) -> None:
        await cute_at(self.cluster, "backup", "create", self.folder / "empty")
        for number in range(SMALL_STREAMS):
            # With `create=True`, the archive would also get the refused first attempt.
            await self.log.create_stream(f"small-{number}")
            await self.log.produce(f"small-{number}", SMALL)
        await fill(self.log, "lost")

    async def prepare_others(self) -> None:
        await fill(self.log, "lost")
        await cute_at(self.cluster, "backup", "create", self.folder / "seed")
        await self.log.delete_stream("lost")
        await fill(self.log, "events")
        await fill(self.log, "zstd", "zstd")
        await self.log.produce("batch", BATCH, create=True)
        for job in JOBS:
            await self.log.produce("jobs", job, create=True)
        await self.log.create_index("events", "by-key", "key")

    async def run(self, link: str, case: Case, mbit: float) -> bool:
        """Run a case, print its line of the report, and return whether it passed."""
        async with self.turns:
            async with self.starts:
                await asyncio.sleep(START_S)
            try:
                seconds = await asyncio.wait_for(self._transfer(link, case, mbit), CASE_S)
            except (AssertionError, TimeoutError) as error:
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
        cluster = self.cluster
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

    async def check_data(self, link: str, case: Case) -> None:
        if case.kind == "read":
            return
        stream, copy = f"{case.stream}-{link}", self.folder / link / "copy"
        if case.kind == "backup":
            await cute_at(self.cluster, *restore_arguments(copy, stream))
        elif case.kind == "history":
            await cute_at(self.cluster, "import", stream, copy / "stream=events", "--create")
        records = [record async for record in self.log.read_iter(stream)]
        is_shipped = "ship" in case.program
        values = [each.json()["message"].encode() if is_shipped else each.value for each in records]
        assert values == case.values, f"{case}: the {len(values)} records differ from those sent"


async def run_together(cases: list[Case], options: argparse.Namespace, folder: Path) -> bool:
    """Run the cases at one cluster. Either all of them copy the whole cluster, or none."""
    runs = [(case, mbit) for mbit in options.mbit for case in cases]
    links = {f"link{number}": run for number, run in enumerate(runs)}
    with closing(Network(links)) as network, network.entered():
        async with hub_cluster(folder, *PATIENT, tls=options.tls) as (cluster, log):
            turns = asyncio.Semaphore(options.parallel)
            campaign = Campaign(network, folder, cluster, log, options.follower, turns)
            is_backup = cases[0].kind == "backup"
            await (campaign.prepare_backups() if is_backup else campaign.prepare_others())
            results = await asyncio.gather(*(campaign.run(n, *run) for n, run in links.items()))
            if is_backup:
                await log.delete_stream("lost")
            # Only now, because a running archiver would copy a restored stream too.
            for link in compress(links, results):
                await campaign.check_data(link, links[link][0])
            print(f"{sum(results)} of {len(results)} cases passed, with exact data", flush=True)
            return all(results)


async def run_transfers(cases: list[Case], options: argparse.Namespace, folder: Path) -> bool:
    print(f"{'case':30}  link  Mbit/s   MB up MB down   ratio", flush=True)
    groups = groupby(cases, lambda case: "backups" if case.kind == "backup" else "others")
    return all([await run_together([*group], options, folder / name) for name, group in groups])


async def run_all(options: argparse.Namespace, folder: Path) -> bool:
    cases = [case for case in CASES if any(text in str(case) for text in options.only)]
    rows = [row for row in ROWS if any(text in row.name for text in options.only)]
    results = []
    if cases and "transfers" in options.parts:
        results.append(await run_transfers(cases, options, folder))
    if rows and "table" in options.parts:
        results.append(await run_table(rows, options.releases, folder / "table"))
    if not results:
        sys.exit(f"no case or row matches {' or '.join(options.only)}")
    return all(results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument(
        "--only", nargs="+", default=[""], help="parts of the names of cases or rows"
    )
    transfers = parser.add_argument_group("transfers")
    transfers.add_argument("--mbit", nargs="+", type=float, default=[1, 5], help="the links' rates")
    transfers.add_argument("--tls", action="store_true")
    transfers.add_argument("--follower", action="store_true", help="reach no node but one follower")
    transfers.add_argument("--parallel", type=int, default=9, help="cases that run at once")
    table = parser.add_argument_group("table")
    releases = versions(since=OLDEST_RELEASE)
    table.add_argument(
        "--releases",
        nargs="*",
        choices=releases,
        default=releases,
        help="the clients to compare with",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        sys.exit(0 if asyncio.run(run_all(options, Path(folder))) else 1)


if __name__ == "__main__":
    main()
