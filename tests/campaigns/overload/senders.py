"""The load generator: senders that do not slow down when the cluster does."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from support.write_routes import Encoded, Sender

ATTEMPTS = 3
PAUSE_S = 1.0
"""Mean pause before a retry, as `Retry-After` asks."""
PENDING_MAX = 1500
"""Limit on unfinished requests. Each may need a connection, and a node takes 2,048."""
POLITE_RECORDS = 16_000
"""Records in flight while the capacity is measured, in 4 to 64 requests."""
RECOVERY_S = 30.0
_CALM_S = 3.0
"""Time in which every request must succeed at once, for the cluster to count as recovered."""


@dataclass
class Phase:
    """The outcomes of attempts that ended while `factor` times the capacity was offered."""

    factor: float
    began: float = field(default_factory=time.monotonic)
    seconds: float = 0.0
    cpu_s: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)


async def measure_capacity(
    address: tuple[str, int], request: Encoded, records: int, seconds: float
) -> float:
    """Return the requests a second that a few senders get through, if each waits for its last."""

    async def repeat() -> int:
        sender, count = Sender(address), 0
        while time.monotonic() < began + seconds:
            count += await sender.ask(request)
        sender.close()
        return count

    began, senders = time.monotonic(), min(max(4, POLITE_RECORDS // records), 64)
    counts = await asyncio.gather(*(repeat() for _ in range(senders)))
    return sum(counts) / (time.monotonic() - began)


class OpenLoop:
    """Requests at a fixed rate. After a timeout a sender closes its connection, and retries."""

    def __init__(
        self, address: tuple[str, int], request: Encoded, capacity: float, timeout_s: float
    ) -> None:
        self._address = address
        self._request = request
        self._capacity = capacity
        self._timeout_s = timeout_s
        self._idle: list[Sender] = []
        self._pending: set[asyncio.Task[None]] = set()
        self._phase = Phase(0)
        self._troubled_at = 0.0
        """Time at which an attempt last failed, or succeeded only after half of the timeout."""
        self._random = random.Random(0)

    async def run(self, factors: Sequence[float], seconds: float) -> tuple[list[Phase], float]:
        """Return the phases, and the time from the end of the retries to the recovery."""
        phases = []
        for factor in factors:
            phases.append(self._begin(factor))
            await self._offer(seconds)
        backlog = set(self._pending)
        phases.append(self._begin(0.5))
        while backlog & self._pending:
            await self._offer(0.2)
        ended = time.monotonic()
        while time.monotonic() < min(max(ended, self._troubled_at), ended + RECOVERY_S) + _CALM_S:
            await self._offer(0.2)
        await asyncio.gather(*self._pending)
        for sender in self._idle:
            sender.close()
        return phases, max(0.0, self._troubled_at - ended)

    def _begin(self, factor: float) -> Phase:
        self._phase = Phase(factor)
        return self._phase

    async def _offer(self, seconds: float) -> None:
        phase, cpu_s = self._phase, time.process_time()
        until_s = phase.seconds + seconds
        while phase.seconds < until_s:
            await asyncio.sleep(0.005)
            phase.seconds = time.monotonic() - phase.began
            while phase.counts["due"] < phase.seconds * phase.factor * self._capacity:
                phase.counts["due"] += 1
                if len(self._pending) < PENDING_MAX:
                    phase.counts["offered"] += 1
                    self._pending.add(task := asyncio.create_task(self._deliver()))
                    task.add_done_callback(self._pending.discard)
        phase.cpu_s += time.process_time() - cpu_s

    async def _deliver(self) -> None:
        for attempt in range(ATTEMPTS):
            if attempt:
                await asyncio.sleep(PAUSE_S * self._random.uniform(0.7, 1.3))
            began, outcome = time.monotonic(), await self._attempt()
            self._phase.counts[outcome] += 1
            if outcome != "acknowledged" or time.monotonic() - began > self._timeout_s / 2:
                self._troubled_at = time.monotonic()
            if outcome == "acknowledged":
                return

    async def _attempt(self) -> str:
        sender = self._idle.pop() if self._idle else Sender(self._address)
        try:
            async with asyncio.timeout(self._timeout_s):
                return "acknowledged" if await sender.ask(self._request) else "refused"
        except OSError as error:
            sender.close()
            return "timed out" if isinstance(error, TimeoutError) else "refused"
        finally:
            self._idle.append(sender)


def run_in_process(function, *arguments):
    """Run a coroutine function; the entry point of the generator's process."""
    return asyncio.run(function(*arguments))
