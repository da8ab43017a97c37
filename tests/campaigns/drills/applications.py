"""Run the applications in tests/examples while both they and the leaders are killed."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter, defaultdict, deque
from functools import partial
from hashlib import sha256
from math import inf
from pathlib import Path
from subprocess import Popen

from benchmarks.tools.trial import Trial
from campaigns.drills.drilled import Figures, note_drill
from cute_logger import AsyncClient, Record
from cute_logger.testing.drill.client import ObservedClient
from cute_logger.testing.drill.drill import Report
from cute_logger.testing.drill.observations import Append, Violation, record_digest

EXAMPLES = Path(__file__).parents[2] / "examples"
STREAMS = ("orders", "invoices", "spent", "lines", "places", "jobs", "results")
CUSTOMERS = 7
AT_ONCE = 10
"""The number of orders, lines and jobs that are submitted at a time."""
PAUSE_S = 0.2
STUCK_S = 60
"""Time without output after which the applications count as stuck."""


async def applications(trial: Trial, kills: int = 20, program_every_s: float = 5.0) -> None:
    """Run two order services, two log shippers and four workers while they and leaders are killed.

    Each killed process is restarted. At the end, the streams that the programs wrote must have
    exactly the expected records.
    """
    work = partial(keep_busy, trial.folder / "app.log", program_every_s)
    await note_drill(trial, "applications", work, kills * ["kill-leader"])


async def keep_busy(
    path: Path, program_every_s: float, urls: list[str], report: Report, is_over: asyncio.Event
) -> Figures:
    """Run the programs and feed them work; the log shippers read a new file at `path`."""
    programs = 2 * [["order_service.py"], ["log_shipper.py", str(path)], ["job_worker.py"]]
    processes = deque[Popen[bytes]]()
    count, killed, longest_s, killed_at = 0, 0, 0.0, time.monotonic()
    async with ObservedClient(urls, report.seen) as log:
        for stream in STREAMS:
            await log.create_stream(stream)
        with path.open("wb", buffering=0) as file:
            try:
                for name, *words in programs + 2 * [["job_worker.py"]]:
                    processes.append(Popen([sys.executable, "-P", EXAMPLES / name, *words, *urls]))
                while not is_over.is_set():
                    texts, at = [b"%d" % n for n in range(count, count + AT_ONCE)], time.monotonic()
                    await log.produce("orders", [Record(text, _customer(text)) for text in texts])
                    await log.produce("jobs", [*texts])
                    longest_s = max(longest_s, time.monotonic() - at)
                    file.write(b"".join(text + b"\n" for text in texts))
                    count += AT_ONCE
                    if at > killed_at + program_every_s:
                        processes.append(Popen(_kill(processes.popleft())))
                        killed, killed_at = killed + 1, time.monotonic()
                    await asyncio.sleep(PAUSE_S)
                ended, due = time.monotonic(), _due(count)
                for stream in due:
                    await _wait_for(log, stream, count)
                behind_s = time.monotonic() - ended
            finally:
                for process in processes:
                    _kill(process)
        for stream, marks in due.items():
            await _note_due(log, report, stream, marks)
    waits = {"longest wait for an acknowledgement, s": longest_s, "to finish, s": behind_s}
    return {"orders, lines and jobs each": count, "programs killed": killed, **waits}


def _kill(process: Popen[bytes]) -> list[object]:
    """Kill a process; return its command."""
    process.kill()
    process.wait()
    return process.args


def _customer(text: bytes) -> bytes:
    return b"customer %d" % (int(text) % CUSTOMERS)


def _due(count: int) -> dict[str, list[bytes]]:
    """Return the fingerprints (`record_digest`) of the records expected in each output stream."""
    due, spent = defaultdict[str, list[bytes]](list), Counter[bytes]()
    for text in (b"%d" % number for number in range(count)):
        who = _customer(text)
        spent[who] += int(text)
        due["invoices"].append(record_digest(text, who))
        due["spent"].append(record_digest(b"%d" % spent[who], who))
        due["lines"].append(record_digest(text))
        due["results"].append(record_digest(sha256(text).digest(), text))
    return due


async def _wait_for(log: AsyncClient, stream: str, count: int) -> None:
    """Wait until the stream has `count` records, or stops growing."""
    had, came_at = 0, time.monotonic()
    while had < count and time.monotonic() < came_at + STUCK_S:
        await asyncio.sleep(0.1)
        if (has := (await log.stream(stream)).high_watermark) > had:
            had, came_at = has, time.monotonic()


async def _note_due(log: AsyncClient, report: Report, stream: str, due: list[bytes]) -> None:
    """Register the expected records with the drill's checker, as if they had been acknowledged.

    Any other record in the stream is reported as a violation.
    """
    records = log.read_iter(stream, consistency="linearizable")
    found = {record_digest(each.value, each.key): each.offset async for each in records}
    for offset, mark in enumerate(due):
        # Many workers have no order: a result is right wherever it is.
        right = found.get(mark, offset) if stream == "results" else offset
        report.seen.append(stream, Append([mark], -inf)).acknowledged(right, report.seen.now())
    for mark in found.keys() - due:
        report.violations.append(Violation("never sent", f"{stream} at {found[mark]}"))
