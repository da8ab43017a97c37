"""Replaces a large node under appends and three changes of leader, and counts its I/O. Linux only.

Apart from the new appends, the node may read and write 1.2 times its data. The counts are the bytes
of its system calls on files, so the page cache hides nothing. The scrub is off, and no stream has
an index.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from pathlib import Path
from random import Random

import xxhash

from cute_logger import AsyncClient
from cute_logger.common.health.catch_up import notes
from cute_logger.common.health.status import member_of
from cute_logger.common.units import GiB, KiB, MiB, approx_size, parse_size
from cute_logger.replication.config import Limits
from cute_logger.testing.cluster import ProcessCluster
from support.processes import PATIENT

RATIO_MAX = 1.2
CHANGES_AT = (0.2, 0.45, 0.7)
"""Shares of the fetch at which the leader changes."""
STREAMS = [f"old-{number}" for number in range(4)]
LIVE = "live"
RECORD_BYTES = 16 * KiB
BATCH_RECORDS = 32
APPEND_PERIOD_S = 0.02
POLL_S = 0.1
FETCH_S_MIN = 30
"""A small node fetches more slowly than by default, so that all changes of leader meet it."""
DEADLINE_S = 3600
REPLACED = "n3"


class Campaign:
    def __init__(self, cluster: ProcessCluster, log: AsyncClient) -> None:
        self._cluster = cluster
        self._log = log
        self._random = Random(0)
        self._noise = self._random.randbytes(64 * MiB)
        """The source of all values. A batch repeats none, so it does not compress."""
        self._digests = {stream: xxhash.xxh3_64() for stream in (*STREAMS, LIVE)}
        """The digest of each stream's acknowledged values."""
        self._appended_bytes = 0
        self._began_at = time.monotonic()

    async def fill(self, size: int) -> None:
        async def fill_stream(stream: str) -> None:
            for _ in range(size // (len(STREAMS) * BATCH_RECORDS * RECORD_BYTES)):
                await self._append(stream, BATCH_RECORDS)

        for stream in self._digests:
            await self._log.create_stream(stream)
        await self._log.transfer_leadership("n1")
        self._cluster.kill(REPLACED)  # its copy would only be deleted
        await asyncio.gather(*map(fill_stream, STREAMS))
        self._report(f"filled with {approx_size(size)}")

    async def replace(self) -> None:
        """Start the node with an empty disk, and wait under appends until it votes again."""
        shutil.rmtree(self._cluster.data_of(REPLACED))
        earlier_log = self._cluster.log_of(REPLACED)
        self._began_at = time.monotonic()
        self._cluster.start(REPLACED)
        async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as tasks:
            joining = tasks.create_task(self._follow_catch_up())
            while not joining.done():
                await self._append(LIVE, 1)
                self._appended_bytes += RECORD_BYTES
                await asyncio.sleep(APPEND_PERIOD_S)
        for line in self._cluster.log_of(REPLACED).removeprefix(earlier_log).splitlines():
            if " INFO " not in line:
                print(line)

    def check_io(self, size: int) -> None:
        """Check the counts since the node's start."""
        lines = Path(f"/proc/{self._cluster.processes[REPLACED].pid}/io").read_text().splitlines()
        counts = dict(line.split(": ") for line in lines)
        # A new append is deducted only once: one that came with a snapshot is not in the log.
        read = int(counts["rchar"]) / size
        written = (int(counts["wchar"]) - self._appended_bytes) / size
        self._report(f"read {read:.2f} times its data, and wrote {written:.2f} times")
        assert written > 0.99, "the system does not count this process's writes"
        assert max(read, written) <= RATIO_MAX, f"expected at most {RATIO_MAX} times"

    async def check_records(self) -> None:
        """Read every record from the replaced node, as the leader."""
        await self._log.transfer_leadership(REPLACED)
        async with AsyncClient(self._cluster.url(REPLACED), timeout=DEADLINE_S) as log:
            for stream, expected in self._digests.items():
                digest = xxhash.xxh3_64()
                offset = 0
                while records := (await log.read_page(stream, offset, limit=256)).records:
                    for record in records:
                        digest.update(record.value)
                    offset += len(records)
                assert digest.digest() == expected.digest(), f"the records of {stream} differ"
        self._report("it serves exactly the acknowledged records")

    async def _follow_catch_up(self) -> None:
        changes_at = list(CHANGES_AT)
        while True:
            await asyncio.sleep(POLL_S)
            assert self._cluster.processes[REPLACED].poll() is None, self._cluster.log_of(REPLACED)
            status = await self._log.cluster()
            node = member_of(status, REPLACED)
            if node.has_caught_up and node.role == "voter":
                break
            if (catch_up := node.catch_up) is None:
                continue
            if changes_at and catch_up.fetched_bytes >= changes_at[0] * catch_up.total_bytes:
                del changes_at[0]
                leader = await self._log.transfer_leadership(
                    "n2" if status.leader == "n1" else "n1"
                )
                (note,) = notes(status)
                self._report(f"{leader} leads; {note.reason}")
        assert not changes_at, "the catch-up ended before the last change of leader"
        self._report(f"{REPLACED} votes, after {approx_size(self._appended_bytes)} of new appends")

    async def _append(self, stream: str, count: int) -> None:
        slots = range(0, len(self._noise), RECORD_BYTES)
        starts = self._random.sample(slots, count)
        values = [self._noise[start : start + RECORD_BYTES] for start in starts]
        await self._log.produce(stream, values)
        for value in values:
            self._digests[stream].update(value)

    def _report(self, event: str) -> None:
        print(f"{time.monotonic() - self._began_at:>6.0f} s: {event}", flush=True)


async def run(size: int, folder: Path) -> None:
    rate = min(size // FETCH_S_MIN, Limits().catchup_bytes_per_s)
    settings = ("--scrub-bytes-per-s=0", f"--catchup-bytes-per-s={rate}")
    async with (
        ProcessCluster.running(folder, *PATIENT, *settings) as cluster,
        AsyncClient(cluster.urls[:2], timeout=DEADLINE_S) as log,
    ):
        campaign = Campaign(cluster, log)
        await campaign.fill(size)
        await campaign.replace()
        campaign.check_io(size)
        await campaign.check_records()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=parse_size, nargs="+", default=[10**9, 10**10])
    parser.add_argument("--folder", default="/var/tmp", help="on a disk for three such nodes")
    options = parser.parse_args()
    needed_bytes = 3 * (max(options.sizes) + GiB)
    if shutil.disk_usage(options.folder).free < needed_bytes:
        sys.exit(f"expected {approx_size(needed_bytes)} of free space in {options.folder}")
    for size in options.sizes:
        with tempfile.TemporaryDirectory(prefix="cute-replacement-", dir=options.folder) as scratch:
            asyncio.run(run(size, Path(scratch)))


if __name__ == "__main__":
    main()
