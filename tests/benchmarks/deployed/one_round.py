"""One round of `deployed`: new clusters of all systems take each load and fault.

    python -m benchmarks.deployed.one_round FOLDER SAMPLES SEED

It is a process of its own, so that `delays.c` can run it. It writes `samples.json` in the folder.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import random
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benchmarks.deployed.subjects import STREAM, SUBJECTS, Subject
from benchmarks.tools.figures import first_success, started
from benchmarks.tools.processes import rss_mib_of

VALUE = random.Random(0).randbytes(200)
WRITERS = 16
RANDOM_PER_S = 50
WARM_UP_CALLS = 5
SAMPLES_FILE = "samples.json"

Call = Callable[[], Awaitable[object]]
Samples = dict[str, dict[str, list[float]]]
"""A round's samples, by measurement and system."""


async def _time_ms(call: Call) -> float:
    began = time.monotonic()
    await call()
    return 1000 * (time.monotonic() - began)


async def _repeat(call: Call, count: int) -> list[float]:
    """Warm up, and return the latencies of `count` consecutive calls."""
    latencies = [await _time_ms(call) for _ in range(WARM_UP_CALLS + count)]
    return latencies[WARM_UP_CALLS:]


class Loads:
    """The loads and faults for one cluster. Loads return their latencies in milliseconds."""

    def __init__(self, subject: Subject, samples: int, seed: int) -> None:
        self.subject = subject
        self.clients = AsyncExitStack()
        self._samples = samples
        self._seed = seed

    def _writer(self, node: int) -> Call:
        return partial(self.subject.connect(node, self.clients).append, STREAM, VALUE)

    async def one_writer(self) -> list[float]:
        return await _repeat(self._writer(await self.subject.leader()), self._samples)

    async def many_writers(self) -> list[float]:
        leader = await self.subject.leader()
        writers = (_repeat(self._writer(leader), self._samples // 4) for _ in range(WRITERS))
        return [latency for writer in await asyncio.gather(*writers) for latency in writer]

    async def random_times(self) -> list[float]:
        """Start appends as a Poisson process, without waiting for earlier ones."""
        append = self._writer(await self.subject.leader())
        await asyncio.gather(*(_repeat(append, 0) for _ in range(WRITERS)))
        generator = random.Random(self._seed)
        due = time.monotonic()
        appends = []
        for _ in range(self._samples):
            due += generator.expovariate(RANDOM_PER_S)
            await asyncio.sleep(due - time.monotonic())
            appends.append(asyncio.create_task(_time_ms(append)))
        return await asyncio.gather(*appends)

    async def new_client(self) -> list[float]:
        leader = await self.subject.leader()
        latencies = []
        for _ in range(self._samples // 10):
            async with self.clients:
                latencies.append(await _time_ms(lambda: self._writer(leader)()))
        return latencies

    async def read(self, *, linearizable: bool = False) -> list[float]:
        if linearizable and not self.subject.has_linearizable_reads:
            return []
        read = await self.subject.reader(VALUE, self.clients, linearizable=linearizable)

        async def checked_read() -> None:
            assert await read() == VALUE

        await first_success(checked_read)  # the follower may not have the record yet
        return await _repeat(checked_read, self._samples)

    async def failover_s(self, fault: signal.Signals) -> float:
        """Signal the leader; return the time until an append that began afterwards succeeds."""
        async with self.clients:
            leader = await self.subject.leader()
            append = self._writer((leader + 1) % 3)
            await first_success(append)
            await _repeat(append, 0)
            pid = self.subject.pid(leader)
            os.kill(pid, fault)
            try:
                return await _time_ms(partial(first_success, append)) / 1000
            finally:
                if fault == signal.SIGSTOP:
                    os.kill(pid, signal.SIGCONT)


LOADS = {
    "one writer": Loads.one_writer,
    "random times": Loads.random_times,
    "many writers": Loads.many_writers,
    "new client": Loads.new_client,
    "read": Loads.read,
    "linearizable read": partial(Loads.read, linearizable=True),
}
SETTLE_S = 1.5
"""Time for a node that has started last, or has been thawed, to join and to catch up."""


async def measure(folder: Path, count: int, seed: int) -> Samples:
    samples: Samples = defaultdict(dict)
    generator = random.Random(seed)
    clusters = {name: Loads(subject(), count, seed) for name, subject in SUBJECTS.items()}
    gc.freeze()  # a full collection of three libraries' objects would pause an arbitrary client

    def shuffled() -> list[tuple[str, Loads]]:
        return generator.sample([*clusters.items()], len(clusters))

    async def fail_over(fault: signal.Signals) -> dict[str, list[float]]:
        """Fail all leaders at once, since the systems mostly wait for their timers."""
        pauses = await asyncio.gather(*(loads.failover_s(fault) for loads in clusters.values()))
        return {name: [pause] for name, pause in zip(clusters, pauses, strict=True)}

    async with AsyncExitStack() as stack:
        for name, loads in shuffled():
            system = loads.subject.system
            data = folder / name
            data.mkdir()
            _, start_s = await stack.enter_async_context(started(system, data))
            samples["start"][name] = [start_s]
        await asyncio.sleep(SETTLE_S)
        for measurement, load in LOADS.items():
            for name, loads in shuffled():
                async with loads.clients:
                    samples[measurement][name] = await load(loads)
        for name, loads in clusters.items():
            samples["memory"][name] = [rss_mib_of(loads.subject.system.pids)]
        samples["freeze"] = await fail_over(signal.SIGSTOP)
        await asyncio.sleep(SETTLE_S)
        samples["kill"] = await fail_over(signal.SIGKILL)
        for loads in clusters.values():  # a clean stop would wait for a leadership transfer
            for pid in loads.subject.system.pids:
                os.kill(pid, signal.SIGKILL)
    return samples


def main(folder: str, count: str, seed: str) -> None:
    bytearray(8 << 20)  # until a large block is freed, glibc maps memory for each read of nats-py
    samples = asyncio.run(measure(Path(folder), int(count), int(seed)))
    Path(folder, SAMPLES_FILE).write_text(json.dumps(samples))


if __name__ == "__main__":
    main(*sys.argv[1:])
