"""The load generator: senders that do not slow down when the cluster does."""

from __future__ import annotations

import asyncio
import random
import ssl
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache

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


_trust = cache(ssl.create_default_context)


@dataclass(frozen=True)
class Target:
    """The node that the senders connect to, and what they send."""

    address: tuple[str, int]
    ca: str | None
    """The file of the certificate authority, if the node uses TLS."""
    request: Encoded
    has_own_streams: bool
    """Whether each sender adds its number to the stream in the request's query."""

    def sender(self, number: int) -> tuple[Sender, Encoded]:
        request = self.request
        if self.has_own_streams:
            data = request.data.replace(b" HTTP/1.1", b"-%d HTTP/1.1" % number, 1)
            request = request._replace(data=data)
        return Sender(self.address, _trust(cafile=self.ca) if self.ca else None), request


@dataclass
class Phase:
    """The outcomes of attempts that ended while `factor` times the capacity was offered."""

    factor: float
    began: float = field(default_factory=time.monotonic)
    seconds: float = 0.0
    cpu_s: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)


async def measure_capacity(target: Target, records: int, seconds: float) -> float:
    """Return the requests a second that a few senders get through, if each waits for its last."""

    async def repeat(sender: Sender, request: Encoded) -> int:
        count = 0
        while time.monotonic() < began + seconds:
            count += await sender.ask(request)
        sender.close()
        return count

    began, senders = time.monotonic(), min(max(4, POLITE_RECORDS // records), 64)
    counts = await asyncio.gather(*(repeat(*target.sender(number)) for number in range(senders)))
    return sum(counts) / (time.monotonic() - began)


class OpenLoop:
    """Requests at a fixed rate. After a timeout a sender closes its connection, and retries."""

    def __init__(self, target: Target, capacity: float, timeout_s: float) -> None:
        self._target = target
        self._capacity = capacity
        self._timeout_s = timeout_s
        self._idle: list[tuple[Sender, Encoded]] = []
        self._senders = 0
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
        for sender, _ in self._idle:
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
        if not self._idle:
            self._idle.append(self._target.sender(self._senders))
            self._senders += 1
        sender, request = self._idle.pop()
        try:
            async with asyncio.timeout(self._timeout_s):
                return "acknowledged" if await sender.ask(request) else "refused"
        except OSError as error:
            sender.close()
            return "timed out" if isinstance(error, TimeoutError) else "refused"
        finally:
            self._idle.append((sender, request))


def run_in_process(function, *arguments):
    """Run a coroutine function; the entry point of the generator's process."""
    return asyncio.run(function(*arguments))
