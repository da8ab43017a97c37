"""Writers and readers that use the Python client."""

from __future__ import annotations

import asyncio
import os
import random
import threading
import uuid
from collections import Counter
from contextlib import suppress
from typing import Final

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import Forbidden, OutcomeUnknown, Refused, Unauthenticated
from cute_logger.client.models.groups import TxAppend
from cute_logger.client.sync_client import Client

from .ledger import EVENTS, Ledger, Reader, values_of

COPIES: Final = "copies"
DEAD_LETTERS: Final = "dead"
POISON: Final = b"v7"
"""Value of the job that crashes every worker that starts it."""
ATTEMPTS: Final = 3
FIRST_RECORD_S: Final = 10.0
REVOKED_S: Final = 1.0
"""Time after a token's revocation from which every node must reject it."""


async def append(ledger: Ledger) -> None:
    """Append single records with random keys, conditions and timeouts, and read each back."""
    async with ledger.client() as log:
        async for _ in ledger.append_slots():
            value, end = ledger.new_value(), ledger.end
            key = random.choice((None, None, value.decode()))
            if_offset = random.choice((None, None, end))
            timeout = random.choice((1.0, 30.0))
            try:
                receipt = await log.produce(
                    EVENTS, value, idempotency_key=key, if_offset=if_offset, timeout=timeout
                )
            except Refused:
                ledger.record_refusal(value)
            except OutcomeUnknown:
                pass
            else:
                ledger.record_receipt(receipt.first_offset, value, end)
                assert if_offset in (None, receipt.first_offset), f"{receipt} despite its condition"
                own = await log.read(EVENTS, offset=receipt.first_offset, limit=1)
                if ledger.current_values([value]):
                    assert own, f"a session does not see its own {value!r}"
                    ledger.record_offset(own[0].offset, own[0].value)


async def send(ledger: Ledger) -> None:
    """Send bursts of small batches through a producer, several of them in flight."""
    async with ledger.client() as log, log.producer(EVENTS, linger_ms=0) as producer:
        async for _ in ledger.append_slots():
            futures, end = {}, ledger.end
            for value in [ledger.new_value() for _ in range(random.randint(1, 4))]:
                futures[value] = await producer.send(value)
                await asyncio.sleep(0.001)
            for value, future in futures.items():
                try:
                    offset = await future
                except Refused:
                    ledger.record_refusal(value)
                except OutcomeUnknown:
                    pass
                else:
                    ledger.record_receipt(offset, value, end)
                    end = offset + 1


async def check_tokens(ledger: Ledger) -> None:
    """Check that new tokens work at once, only on their own stream, and not after revocation."""
    async with AsyncClient(ledger.urls, token=ledger.root_token) as root:
        async for _ in ledger.append_slots():
            name, allowed, late = uuid.uuid4().hex, ledger.new_value(), ledger.new_value()
            token = await root.create_token(name, "write", streams=EVENTS, groups=name)
            async with AsyncClient(ledger.urls, token=token) as log:
                end = ledger.end
                ledger.record_receipt(
                    (await log.produce(EVENTS, allowed)).first_offset, allowed, end
                )
                with suppress(Forbidden):
                    receipt = await log.produce(COPIES, b"forbidden")
                    raise AssertionError(f"a token for {EVENTS} has written {receipt}")
                await root.revoke_token(name)
                await asyncio.sleep(REVOKED_S)
                ledger.record_refusal(late)
                with suppress(Unauthenticated):
                    await log.produce(EVENTS, late)


class Subscriber(Reader):
    """A reader that uses the blocking `tail` with one node's URL, and must discover the others."""

    copies = 1

    def run(self) -> None:
        # That node may be gone before it has listed the others: the next start tries another.
        patience = threading.Timer(FIRST_RECORD_S, os._exit, [1])
        patience.daemon = True
        patience.start()
        url = random.choice(self._ledger.urls)
        with Client(url, token=self._ledger.token, read_from=self._ledger.read_from) as log:
            # An offset means nothing in another cluster.
            start = 0 if self._ledger.may_be_replaced else self.next_offset
            for offset, record in enumerate(log.tail(EVENTS, start), start):
                patience.cancel()
                self.record_delivery(record.offset, record.value, offset)


class Consumers(Reader):
    """A consumer group that must get each record at least once, and never after committing it."""

    async def run(self) -> None:
        async with self._ledger.client() as log:
            committed = await log.committed_offset(self._name, EVENTS) or 0
            async with log.consume(EVENTS, group=self._name) as records:
                async for record in records:
                    await asyncio.sleep(random.expovariate(1 / 0.05))
                    self.record_delivery(record.offset, record.value, committed)


class Copiers(Reader):
    """A group that copies each record to another stream, exactly once."""

    async def run(self) -> None:
        async with (
            self._ledger.client() as log,
            log.consume(EVENTS, group=self._name) as records,
        ):
            async for record in records:
                await records.transact([TxAppend(COPIES, record.value or b"")])

    async def check(self, log: AsyncClient, values: list[bytes | None]) -> None:
        copies = await values_of(log, COPIES)
        assert copies == values, f"the copies are {copies}, of {values}"


class Workers(Reader):
    """A group that shares the records as jobs, of which one crashes its worker."""

    def __init__(self, ledger: Ledger, name: str) -> None:
        super().__init__(ledger, name)
        self._begun: Counter[bytes | None] = Counter()
        self._done: set[bytes | None] = set()

    async def run(self) -> None:
        async with (
            self._ledger.client() as log,
            log.work(
                EVENTS, group=self._name, attempts=ATTEMPTS, dead_letters=DEAD_LETTERS, ttl=3
            ) as jobs,
        ):
            async for job in jobs:
                self._ledger.record_offset(job.record.offset, job.record.value)
                async with job:
                    self._begun[job.record.value] += 1
                    await asyncio.sleep(random.expovariate(1 / 0.05))
                    if job.record.value == POISON:
                        os._exit(1)
                    self._done.add(job.record.value)

    async def check(self, log: AsyncClient, values: list[bytes | None]) -> None:
        dead = await values_of(log, DEAD_LETTERS)
        assert len(dead) == len(set(dead)), f"a dead letter is there twice: {dead}"
        innocent = [value for value in dead if not self._begun[value]]
        assert not innocent, f"dead letters that no worker began: {innocent}"
        missing = self._ledger.current_values(values) - self._done - set(dead)
        assert not missing, f"jobs that are neither done nor dead letters: {missing}"
