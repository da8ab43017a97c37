"""A benchmark of an hourly `cute history copy` at a location that has grown for a year."""

from __future__ import annotations

import asyncio
import statistics
import time

from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient, Record
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.history.catalog import Catalog
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.hourly_history import HOUR_MS, write_hourly


async def history_age(trial: Trial, hours: int = 8760, rounds: int = 9) -> None:
    """Copy and trim an hour's record, in folders with 24 and with `hours` hourly files, in turns.

    The nodes keep the newer half of each history. The command runs in this process, so its start
    does not count. Fails if the long history takes over twice the CPU time of the short one.
    """
    sizes, now_ms = {"day": 24, "year": hours}, int(time.time() * 1000)
    async with (
        ProcessCluster.running(trial.folder / "node", count=1) as cluster,
        AsyncClient(cluster.urls) as log,
    ):
        for name, count in sizes.items():
            await log.create_stream(name)
            lines = [Record("line", timestamp=now_ms - n * HOUR_MS) for n in range(count, 0, -1)]
            for first in range(0, count, 24):
                await log.produce(name, lines[first : first + 24])
            records, info = await log.read_log(name, limit=count), await log.stream(name)
            catalog = Catalog(Folder(str(trial.folder / name)), name, 0)
            await asyncio.to_thread(write_hourly, catalog, ([each] for each in records), info.id)
            await log.trim(name, count // 2)
        for number in range(rounds + 1):
            for name, count in sizes.items():
                await log.produce(name, "line")
                words = ("history", "copy", name, str(trial.folder / name))
                age = f"--trim-older-than={count // 2 - number}h"
                began = time.process_time()
                done = await cute_here(*words, age, CUTE_SERVER=cluster.urls[0])
                cpu_ms = (time.process_time() - began) * 1000
                assert b"copied 1 record " in done.stdout, done
                assert b"trimmed 1 " in done.stdout, done
                if number:  # the first run of a group lists all files
                    trial.note(name, {"CPU ms": cpu_ms})
    trial.compare("year", "day")
    day, year = (statistics.median(trial.rounds[name]["CPU ms"]) for name in sizes)
    trial.expect(year <= 2 * day, "a year of files costs over twice as much as a day's")
