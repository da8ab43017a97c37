"""A benchmark of replaying a year of hourly files from a bucket that is slow to respond."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf
from pathlib import Path

import xxhash
from aiohttp import web

from benchmarks.loads.history import MEMORY_MIB_MAX
from benchmarks.loads.replay import run_measured
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient, Record
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.history.catalog import Catalog
from cute_logger.testing.cluster import ProcessCluster
from support.builds import command_of
from support.hourly_history import HOUR_MS, write_hourly
from support.releases import BY_VERSION, NEWEST


async def replay_year(
    trial: Trial,
    hours: int = 8760,
    records: int = 20,
    delay_ms: int = 30,
    rounds: int = 1,
    old: int = 0,
) -> None:
    """Replay `hours` files of `records` each, whole and from the last hour on, by name and pattern.

    With `old` 1, the commits are as from 0.6.0, and the last hour has no time limit.
    Times include the command's start. Fails if an output is wrong, if a year takes a minute or
    400 MiB, if its last hour takes 3 s, or if the newest release cannot read the location.
    """
    folder = trial.folder / "history"
    async with (
        ProcessCluster.running(trial.folder / "node", count=1) as cluster,
        _bucket(trial.folder, delay_ms) as prefix,
    ):
        values = await _fill(cluster, folder, hours, records, is_old=bool(old))
        cases = {
            "whole": ([], values, 60),
            "last hour": (["--from=-1h"], values[-records:], inf if old else 3),
        }
        for name in ("orders", "orders*") * rounds:
            for case, (options, expected, seconds_max) in cases.items():
                words = "read", name, "--history", "s3://bucket/history", *options
                digest, seconds, cpu_s, mib = await asyncio.to_thread(
                    run_measured, cluster, *words, prefix=prefix
                )
                row = f"{name}: {case}"
                trial.note(
                    row, {"seconds": seconds, "CPU s, with the node": cpu_s, "peak MiB": mib}
                )
                trial.expect(digest == _digest(expected), f"{row}: the output is wrong")
                trial.expect(mib < MEMORY_MIB_MAX, f"{row}: it took 400 MiB")
                trial.expect(seconds < seconds_max or hours < 8760, f"{row}: it is too slow")
        words, release = (
            ("read", "orders", "--history", str(folder)),
            command_of(BY_VERSION[NEWEST]),
        )
        digest, *_ = await asyncio.to_thread(run_measured, cluster, *words, prefix=release)
        trial.expect(digest == _digest(values), f"{NEWEST} reads other records")


async def _fill(
    cluster: ProcessCluster, folder: Path, hours: int, records: int, *, is_old: bool
) -> list[bytes]:
    """Append the records, move them all to history, and return their values."""
    now_ms = int(time.time() * 1000)
    lines = [
        Record(f"order {age}-{n}", timestamp=now_ms - age * HOUR_MS)
        for age in reversed(range(hours))
        for n in range(records)
    ]
    async with AsyncClient(cluster.urls, timeout=300) as log:
        for first in range(0, len(lines), 500):
            await log.produce("orders", lines[first : first + 500], create=True)
        stored, info = await log.read_log("orders"), await log.stream("orders")
        earlier = (stored[n * records : (n + 1) * records] for n in range(hours - 1))
        catalog = Catalog(Folder(str(folder)), "orders", 0)
        await asyncio.to_thread(write_hourly, catalog, earlier, info.id, is_old=is_old)
        await asyncio.to_thread(run_measured, cluster, "history", "copy", "orders", str(folder))
        await log.trim("orders", len(stored))
    return [each.value for each in stored]


def _digest(values: list[bytes]) -> str:
    return xxhash.xxh3_128_hexdigest(b"\n".join([*values, b""]))


@asynccontextmanager
async def _bucket(root: Path, delay_ms: int) -> AsyncIterator[tuple[str, ...]]:
    """Serve a folder's files as s3://bucket, and yield a command prefix that selects the server.

    A whole S3 server in Python would need more CPU time than the replay.
    """

    async def get(request: web.Request) -> web.Response:
        await asyncio.sleep(delay_ms / 1000)
        if not (path := root / request.match_info["key"]).is_file():
            return web.Response(status=404, body=b"<Error><Code>NoSuchKey</Code></Error>")
        return web.Response(body=path.read_bytes()[request.http_range])

    application = web.Application()
    application.router.add_get("/bucket/{key:.+}", get)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield (
            "env",
            f"AWS_ENDPOINT_URL=http://127.0.0.1:{runner.addresses[0][1]}",
            "AWS_ACCESS_KEY_ID=key",
            "AWS_SECRET_ACCESS_KEY=secret",
            "AWS_DEFAULT_REGION=us-east-1",
            "AWS_EC2_METADATA_DISABLED=true",
        )
    finally:
        await runner.cleanup()
