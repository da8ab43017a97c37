"""The memory of a producer's full buffer. Each case runs this file as a program of its own."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from cute_logger.client import Client, SyncProducer
from cute_logger.replication.runtime.platforms import resident_bytes

if TYPE_CHECKING:
    from benchmarks.tools.trial import Trial

MIB = 1 << 20
HEADERS = {"content-type": "application/json"}
CASES: dict[str, Callable[[SyncProducer, int], object]] = {
    "values of 1 KB": lambda producer, n: producer.send(b"%1000d" % n),
    "values of 100 B": lambda producer, n: producer.send(b"%100d" % n),
    "with a key and a header": lambda producer, n: producer.send(
        b"%100d" % n, key=b"user-%d" % n, headers=HEADERS
    ),
    "JSON of 23 B": lambda producer, n: producer.send(json={"id": n, "ok": True}),
    "values of 5 B": lambda producer, n: producer.send(b"%5d" % (n % 100_000)),
}


async def buffers(trial: Trial, mib: int = 32) -> None:
    """Measure the resident memory of a process whose producer waits for a silent node."""
    for case in CASES:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", __file__, case, str(mib), stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
        trial.note(case, json.loads(output))


def _fill(case: str, buffer_bytes: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        log = Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=600)
        producer = log.producer("s", buffer_bytes=buffer_bytes)
        before = resident_bytes()
        count = 0
        while producer._pending_bytes < buffer_bytes - 2000:
            CASES[case](producer, count)
            count += 1
        after = resident_bytes()
        extra_bytes = (after - before - buffer_bytes) / count
        print(json.dumps({"MiB": after / MIB, "extra B per record": extra_bytes}), flush=True)
        os._exit(0)  # without waiting for the records


if __name__ == "__main__":
    _fill(sys.argv[1], int(sys.argv[2]) * MIB)
