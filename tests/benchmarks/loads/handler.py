"""Python's `LogHandler`: the cost of a logging call, and of a stored line."""

from __future__ import annotations

import asyncio
import logging
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, cycle, islice
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.tools.trial import Trial
from cute_logger import Client, LogHandler
from cute_logger.testing.cluster import ProcessCluster


class Case(NamedTuple):
    create: bool = True
    wait: bool = False
    share: float = 1
    """The number of lines that this case logs, as a multiple of `lines`."""
    pause_s: float = 0
    threads: int = 1


CASES = {
    "existing stream, no compression": Case(create=False),
    "create=True": Case(),
    "8 threads": Case(share=2, threads=8),
    "up to 1,000 lines a second": Case(share=0.05, pause_s=0.001),
    "up to 100 lines a second": Case(share=0.005, pause_s=0.01),
    "wait=True": Case(wait=True, share=0.01),
}


async def handler(
    trial: Trial, file: str = "/var/log/dpkg.log", lines: int = 50_000, rounds: int = 3
) -> None:
    """Measure the cost of logging a file's lines through a `LogHandler` to three nodes.

    The file is repeated as needed. Bytes per line are those in one node's segments. Fails if a line
    is lost.
    """
    texts = (await asyncio.to_thread(Path(file).read_text, errors="replace")).splitlines()
    trial.remark(f"The file's lines have {sum(map(len, texts)) / len(texts):.0f} characters.")
    async with ProcessCluster.running(trial.folder) as cluster:
        for round_number in range(rounds):
            for number, (name, case) in enumerate(CASES.items()):
                some = [*islice(cycle(texts), max(1, int(lines * case.share)))]
                stream = f"logs-{round_number}-{number}"
                figures = await asyncio.to_thread(_log, cluster.urls, stream, some, case)
                trial.note(name, figures)
                trial.expect(not figures["lost"], f"{name}: lines were lost")


def _log(urls: list[str], stream: str, texts: list[str], case: Case) -> dict[str, float]:
    logger = logging.Logger("shop")
    logger.addHandler(LogHandler(urls, stream, service="shop", create=case.create, wait=case.wait))

    def write(first: int) -> list[float]:
        durations = []
        for text in texts[first :: case.threads]:
            began = time.perf_counter()
            logger.info(text)
            durations.append(time.perf_counter() - began)
            if case.pause_s:
                time.sleep(case.pause_s)
        return durations

    with Client(urls) as log, ThreadPoolExecutor(case.threads) as threads:
        if not case.create:
            log.create_stream(stream)
        call_s = median(chain.from_iterable(threads.map(write, range(case.threads))))
        logger.handlers[0].close()
        records = log.read_iter(stream, consistency="linearizable")
        count = sum("lost" not in record.headers for record in records)
        return {
            "µs per call, median": call_s * 1e6,
            "bytes per line": log.stream(stream).bytes / len(texts),
            "lost": len(texts) - count,
        }
