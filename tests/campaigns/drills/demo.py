"""Pipe real text through `cute produce` and `cute read` while nodes are killed."""

from __future__ import annotations

import asyncio
import gzip
import subprocess
import time
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import cycle, islice
from pathlib import Path

from benchmarks.tools.trial import Trial
from campaigns.drills.drilled import Figures, note_drill
from cute_logger import AsyncClient
from cute_logger.testing.drill.drill import Report
from cute_logger.testing.drill.observations import Append, Violation, record_digest
from support.command import CUTE

STREAM = "demo"
TITLE = b"The texts of this machine, for a demo of Cute Logger"
"""The first record. The drill's checker locates the text by it, because other lines can repeat."""
FILES = {
    "/var/lib/dpkg": ("status", "available", "info/*.list", "info/*.md5sums"),
    "/usr/share": ("doc/**/changelog*", "doc/**/copyright", "common-licenses/*"),
}
STEP_S = 0.01


async def demo(trial: Trial, kills: int = 2, lines_per_s: int = 50_000) -> None:
    """Pipe text through `cute produce` while the leader is killed, and finally all nodes at once.

    The text comes from this machine: Debian's package database and documentation, both plain and
    compressed (to include arbitrary bytes), and the repository's history. `cute read` must return
    every byte from every node. The write gap reported for `kill-all` includes 1.5 s in which no
    node runs.
    """
    faults = [*kills * ["kill-leader"], "kill-all"]
    await note_drill(trial, "demo", partial(_stream_text, lines_per_s), faults)


async def _stream_text(
    lines_per_s: int, urls: list[str], report: Report, is_over: asyncio.Event
) -> Figures:
    async with AsyncClient(urls) as log:
        await log.create_stream(STREAM)
        await log.produce(STREAM, TITLE)
    whole = report.seen.append(STREAM, Append([record_digest(TITLE)], report.seen.now()))
    whole.acknowledged(0, report.seen.now())
    sent, lines, began = [TITLE], cycle(_lines()), time.monotonic()
    produce = await _cute(",".join(urls), "produce", STREAM, stdin=PIPE)
    while not is_over.is_set():
        piece = [*islice(lines, max(1, int(lines_per_s * STEP_S)))]
        sent += piece
        produce.stdin.write(b"\n".join(piece) + b"\n")
        await produce.stdin.drain()
        await asyncio.sleep(began + len(sent) / lines_per_s - time.monotonic())
    produce.stdin.close()
    if await produce.wait():
        raise RuntimeError("cute produce failed")
    seconds, text = time.monotonic() - began, b"\n".join(sent) + b"\n"
    whole.marks = [*map(record_digest, sent)]
    for url in urls:
        read = await _cute(url, "read", STREAM, "--consistency", "linearizable", stdout=PIPE)
        if (await read.communicate())[0] != text or read.returncode:
            report.violations.append(Violation("other text", f"cute read, from {url}"))
    return {"records": len(sent), "MB": len(text) / 1e6, "MB/s": len(text) / 1e6 / seconds}


async def _cute(server: str, *words: str, **pipes: int) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(*CUTE, "--server", server, *words, **pipes)


def _lines() -> Iterator[bytes]:
    """Yield the lines of `FILES` and of the git history; gzip files both raw and decompressed."""
    for folder, patterns in FILES.items():
        for path in (path for pattern in patterns for path in sorted(Path(folder).glob(pattern))):
            with suppress(OSError):
                data = path.read_bytes()
                yield from data.split(b"\n")
                if path.suffix == ".gz":
                    yield from gzip.decompress(data).split(b"\n")
    history = subprocess.run(["git", "log", "-p", "--all"], capture_output=True, check=False)
    yield from history.stdout.split(b"\n")
