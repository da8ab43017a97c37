"""Startup time and read latency with millions of records in one stream."""

from __future__ import annotations

import random
import signal
import time

import aiohttp

from benchmarks.tools.calls import fill, timed
from benchmarks.tools.processes import rss_mib
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record
from cute_logger.storage import Log

STREAM = "millions"


async def millions(
    trial: Trial, records: int = 10_000_000, restarts: int = 5, reads: int = 2000
) -> None:
    """Measure a follower's restart time and random read latency with many 100-byte records.

    A restart is timed until /readyz succeeds. Reads go over HTTP to that node, and then directly to
    its files from this process; the files are in the page cache by then.
    """
    async with cute_cluster(trial.folder) as cluster:
        async with AsyncClient(cluster.servers) as log:
            await log.create_stream(STREAM)
            trial.note("appended, records/s", await fill(log, STREAM, range(records), _record))
        place = (await cluster.follower()).place
        for how in restarts * [signal.SIGKILL] + restarts * [signal.SIGTERM]:
            await cluster.kill(cluster.nodes[place.id], how)
            trial.note(f"ready after {how.name}, s", await cluster.until_back(place.id))
        await _read_over_http(trial, place.http, records, reads)
        for name, node in cluster.nodes.items():
            trial.note(f"memory of {name}, MiB", rss_mib(node.process.pid))
    await _read_files(trial, f"{place.data}/streams/{1:010d}", records, reads)


def _record(number: int) -> Record:
    return Record(b"%092d" % number, key=b"%08d" % (number % 1_000_000))


async def _read_over_http(trial: Trial, url: str, records: int, reads: int) -> None:
    async with aiohttp.ClientSession(url, raise_for_status=True) as session:

        async def timestamp_at(**where: int) -> int:
            query = where | {"limit": 1, "max_bytes": 1}
            async with session.get(f"/v1/streams/{STREAM}/records", params=query) as answer:
                return int((await answer.json())["records"][0]["timestamp"])

        first, last = await timestamp_at(offset=0), await timestamp_at(offset=records - 1)
        for name, read in (
            ("offset", lambda: timestamp_at(offset=random.randrange(records))),
            ("time", lambda: timestamp_at(timestamp=random.randint(first, last))),
        ):
            trial.note(f"read by {name} over HTTP", await timed(read, reads))


async def _read_files(trial: Trial, folder: str, records: int, reads: int) -> None:
    began = time.monotonic()
    with Log.open(folder) as log:
        trial.note(f"opening the log of {log.segment_count} segments, s", time.monotonic() - began)
        first, last = (log.read(offset, 1)[0].timestamp for offset in (0, records - 1))

        async def by_offset() -> None:
            offset = random.randrange(records)
            (record,) = log.read(offset, 1)[0].records_at([offset])
            assert record.offset == offset

        async def by_time() -> None:
            offset = log.find_timestamp(random.randint(first, last))
            next(log.read(offset, 1)[0].records_from(offset, few=True))

        trial.note("read by offset in process", await timed(by_offset, reads))
        trial.note("read by time in process", await timed(by_time, reads))
