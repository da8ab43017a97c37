"""Appends share batches; some are cancelled, time out or are refused. None is stored twice."""

from __future__ import annotations

import asyncio
import random
from itertools import count
from typing import TYPE_CHECKING

from cute_logger import AsyncClient, Client, OutcomeUnknown, Refused
from cute_logger.client.producer.shared_appends import _Batch

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

ACKNOWLEDGED_MIN = 120
LIMIT_BYTES = 100
SETTINGS = {"max.message.bytes": LIMIT_BYTES}


def count_shared_batches(sizes: list[int]) -> None:
    send = _Batch._send

    async def counting(batch: _Batch) -> None:
        sizes.append(len(batch._calls))
        await send(batch)

    _Batch._send = counting


class Ledger:
    """The outcomes that all producers have seen."""

    def __init__(self) -> None:
        self.numbers = count()
        self.offsets: dict[bytes, int] = {}
        self.absent: set[bytes] = set()
        self.stored: list[bytes] = []

    async def append(self, log: AsyncClient, value: bytes, timeout: float) -> None:
        try:
            receipt = await log.produce("s", value, timeout=timeout)
        except Refused:
            self.absent.add(value)
        except OutcomeUnknown:
            pass
        else:
            assert len(value) <= LIMIT_BYTES
            self.offsets[value] = receipt.first_offset

    async def burst(self, log: AsyncClient) -> None:
        timeout, calls = random.choice([0.02, 0.5, 30]), {}
        for _ in range(random.randint(2, 12)):
            size = LIMIT_BYTES + 1 if random.random() < 0.05 else random.randrange(LIMIT_BYTES)
            value = (b"%d" % next(self.numbers)).ljust(size)
            calls[value] = asyncio.create_task(self.append(log, value, timeout))
        await asyncio.sleep(0)
        early, late = random.sample([*calls], 2)
        if random.random() < 0.3:
            calls[early].cancel()
            self.absent.add(early)
        await asyncio.sleep(random.choice([0, 0.001, 0.3]))
        if random.random() < 0.3:
            calls[late].cancel()
        for outcome in await asyncio.gather(*calls.values(), return_exceptions=True):
            assert not isinstance(outcome, Exception), repr(outcome)

    async def produce(self) -> None:
        async with AsyncClient() as log, asyncio.TaskGroup() as bursts:
            await log.create_stream("s", config=SETTINGS)
            for number in count():
                if number >= 25 and len(self.offsets) >= ACKNOWLEDGED_MIN:
                    return
                bursts.create_task(self.burst(log))
                await asyncio.sleep(random.choice([0, 0.002, 1]))

    def stored_exactly_once(self, log: Client) -> None:
        acknowledged = dict(self.offsets)
        values = self.stored + [record.value for record in log.read_iter("s", len(self.stored))]
        self.stored = values
        assert len(set(values)) == len(values)
        assert self.absent.isdisjoint(values), self.absent.intersection(values)
        assert all(values[offset] == value for value, offset in acknowledged.items())


def simulate(sim: Sim) -> None:
    ledger = Ledger()
    shared: list[int] = []
    count_shared_batches(shared)
    sim.run("producer", ledger.produce, copies=2)
    sim.always(ledger.stored_exactly_once)
    sim.eventually(lambda: len(ledger.offsets) >= ACKNOWLEDGED_MIN and len(shared) > 20)
