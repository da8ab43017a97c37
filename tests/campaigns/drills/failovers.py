"""Each Python client sends and consumes while leaders are killed repeatedly.

`python -m campaigns.drills.failovers CLIENT URL …` is the client, a process of its own so that its
memory can be measured. Until its input ends it prints `sent SENDER NUMBER OFFSET` for each
acknowledgement, and `seen SENDER NUMBER TIME` for each record that its consumer gets.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from asyncio.subprocess import PIPE
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, islice, pairwise
from math import inf
from pathlib import Path
from typing import Any

from benchmarks.tools.processes import rss_mib
from benchmarks.tools.trial import Trial
from campaigns.drills.drilled import Figures, note_drill
from cute_logger import AsyncClient, Client, Record
from cute_logger.testing.drill.checks import check_history
from cute_logger.testing.drill.drill import Report
from cute_logger.testing.drill.observations import Append, ServedRecords, Violation, record_digest

STREAM = "numbers"
AT_ONCE = 50
"""How many numbers the batching producer sends before it pauses to leave the nodes CPU time."""
PAUSE_S = 0.01
GROWTH_MIB_MAX = 10


async def failovers(trial: Trial, kills: int = 30) -> None:
    """Run each Python client's batched sends, single appends and consumer while leaders are killed.

    The consumer must see each number once, in its sender's order. No call may fail, and the
    client's memory may not grow by more than 10 MiB after the first quarter of the run.
    """
    for client in ("AsyncClient", "Client"):
        await note_drill(trial, client, partial(numbers, client), kills * ["kill-leader"])
        (grown,) = trial.rounds[client].get("of it since the first quarter", [0])
        trial.expect(grown <= GROWTH_MIB_MAX, f"{client} grew by {grown:.0f} MiB")


async def numbers(client: str, urls: list[str], report: Report, is_over: asyncio.Event) -> Figures:
    """Run the client process, pass its receipts to the drill, and check what its consumer saw."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", __name__, client, *urls),
        stdin=PIPE,
        stdout=PIPE,
        cwd=Path(__file__).parents[2],
    )
    ending = asyncio.create_task(is_over.wait())
    ending.add_done_callback(lambda _: process.stdin.close())
    seen, consumed, times, memory = report.seen, [], [], []
    async for line in process.stdout:
        word, sender, number, place = line.split()
        if word == b"sent":
            append = seen.append(STREAM, Append([record_digest(number, sender)], -inf))
            append.acknowledged(int(place), seen.now())
        else:
            if len(consumed) % 1000 == 0 and not is_over.is_set():
                memory.append(rss_mib(process.pid))
            consumed.append((sender, number))
            times.append(float(place))
    if code := await process.wait():
        raise RuntimeError(f"{client} ended with exit code {code}")
    marks = [record_digest(number, sender) for sender, number in consumed]
    report.violations += check_history(
        seen, {STREAM: {"the consumer": ServedRecords(0, marks)}}, STREAM
    )
    for sender in (b"batched", b"single"):
        order = [int(number) for name, number in consumed if name == sender]
        if order != [*range(len(order))]:
            report.violations.append(Violation("out of order", f"numbers of {sender.decode()}"))
    return {
        "records": len(consumed),
        "longest without one, s": max(after - before for before, after in pairwise(times)),
        "memory, MiB": memory[-1],
        "of it since the first quarter": memory[-1] - memory[len(memory) // 4],
    }


def _sent(sender: str, number: int, offset: Any) -> None:
    """Print an acknowledgement; `offset` is an integer or a future of one."""
    offset = offset if isinstance(offset, int) else offset.result()
    os.write(1, f"sent {sender} {number} {offset}\n".encode())  # whole, whatever thread calls


def _seen(record: Record) -> bool:
    """Print a consumed record; return whether it is the last."""
    os.write(1, b"seen %b %b %f\n" % (record.key, record.value, time.monotonic()))
    return record.key == b"end"


async def _with_asyncio(urls: list[str], is_over: threading.Event) -> None:
    async def batch() -> None:
        async with log.producer(STREAM) as producer:
            left = count()
            while not is_over.is_set():
                for number in islice(left, AT_ONCE):
                    future = await producer.send(str(number), key="batched")
                    future.add_done_callback(partial(_sent, "batched", number))
                await asyncio.sleep(PAUSE_S)

    async def append(sender: str, number: int) -> None:
        _sent(sender, number, (await log.produce(STREAM, str(number), key=sender)).first_offset)

    async def append_singly() -> None:
        left = count()
        while not is_over.is_set():
            await append("single", next(left))

    async def consume() -> None:
        async with log.consume(STREAM, group="check") as records:
            async for record in records:
                if _seen(record):
                    return

    async with AsyncClient(urls) as log, asyncio.TaskGroup() as tasks:
        await log.create_stream(STREAM)
        tasks.create_task(consume())
        await asyncio.gather(batch(), append_singly())
        await append("end", 0)


def _with_threads(urls: list[str], is_over: threading.Event) -> None:
    def batch() -> None:
        with log.producer(STREAM) as producer:
            left = count()
            while not is_over.wait(PAUSE_S):
                for number in islice(left, AT_ONCE):
                    future = producer.send(str(number), key="batched")
                    future.add_done_callback(partial(_sent, "batched", number))

    def append(sender: str, number: int) -> None:
        _sent(sender, number, log.produce(STREAM, str(number), key=sender).first_offset)

    def append_singly() -> None:
        left = count()
        while not is_over.is_set():
            append("single", next(left))

    def consume() -> None:
        with log.consume(STREAM, group="check") as records:
            any(map(_seen, records))

    with ThreadPoolExecutor() as threads, Client(urls) as log:
        log.create_stream(STREAM)
        consuming = threads.submit(consume)
        for sending in [threads.submit(batch), threads.submit(append_singly)]:
            sending.result()
        append("end", 0)
        consuming.result()


if __name__ == "__main__":
    input_ended = threading.Event()
    threading.Thread(target=lambda: (os.read(0, 1), input_ended.set()), daemon=True).start()
    if sys.argv[1] == "Client":
        _with_threads(sys.argv[2:], input_ended)
    else:
        asyncio.run(_with_asyncio(sys.argv[2:], input_ended))
