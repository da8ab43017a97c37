"""Python's `LogHandler`: the cost of a logging call, and of a stored line."""

from __future__ import annotations

import asyncio
import logging
import time
from itertools import cycle, islice
from pathlib import Path

from benchmarks.tools.trial import Trial
from cute_logger import Client, LogHandler
from cute_logger.testing.cluster import ProcessCluster

CASES = {
    # Whether the handler creates the stream and waits, the share of the lines, and lines a second.
    "existing stream, no compression": (False, False, 1, None),
    "create=True": (True, False, 1, None),
    "create=True, 1,000 lines a second": (True, False, 0.05, 1000),
    "create=True, 100 lines a second": (True, False, 0.005, 100),
    "create=True, wait=True": (True, True, 0.01, None),
}


async def handler(
    trial: Trial, file: str = "/var/log/dpkg.log", lines: int = 50_000, rounds: int = 3
) -> None:
    """Log the lines of a file as JSON through a `LogHandler` to three nodes, repeating the file.

    The bytes are those of one node's segments. No line may be lost.
    """
    texts = (await asyncio.to_thread(Path(file).read_text, errors="replace")).splitlines()
    trial.remark(f"The file's lines have {sum(map(len, texts)) / len(texts):.0f} characters.")
    async with ProcessCluster.running(trial.folder) as cluster:
        for round_number in range(rounds):
            for number, (case, (create, wait, share, rate)) in enumerate(CASES.items()):
                some = [*islice(cycle(texts), max(1, int(lines * share)))]
                stream = f"logs-{round_number}-{number}"
                figures = await asyncio.to_thread(
                    _log, cluster.urls, stream, some, rate, create=create, wait=wait
                )
                trial.note(case, figures)
                trial.expect(not figures["lost"], f"{case}: lines were lost")


def _log(
    urls: list[str], stream: str, texts: list[str], rate: int | None, *, create: bool, wait: bool
) -> dict[str, float]:
    with Client(urls) as log:
        if not create:
            log.create_stream(stream)
        logger, calls_s = logging.Logger("shop"), 0.0
        logger.addHandler(LogHandler(urls, stream, service="shop", create=create, wait=wait))
        for text in texts:
            began = time.perf_counter()
            logger.info(text)
            calls_s += time.perf_counter() - began
            if rate:
                time.sleep(1 / rate)
        logger.handlers[0].close()
        records = log.read_iter(stream, consistency="linearizable")
        count = sum("lost" not in record.headers for record in records)
        return {
            "µs per call": calls_s * 1e6 / len(texts),
            "bytes per line": log.stream(stream).bytes / len(texts),
            "lost": len(texts) - count,
        }
