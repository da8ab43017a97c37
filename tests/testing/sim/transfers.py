"""Concurrent transfers on a growing topic never overdraw an account.

Tellers move money under conditions. A Kafka producer sets balances without any, and in partitions
of its own choice. Each record has the balance that its writer expects.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
from contextlib import suppress
from typing import TYPE_CHECKING

from aiokafka import AIOKafkaProducer

from cute_logger import (
    AsyncClient,
    ConditionFailed,
    Record,
    TxAppend,
    TxReceipt,
    Unchanged,
    UnknownKey,
)

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

ACCOUNTS = ["ann", "bob", "cy"]
PARTITIONS_MAX = 6
TRANSFERS = 24

logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it reports every retry


async def grow(urls: list[str], stored: list[TxReceipt]) -> None:
    async with AsyncClient(urls) as log:
        await log.create_stream("accounts", {"partitioner": "murmur2"}, exist_ok=True)
        await log.create_index("accounts", "by-key", "key")
        while (count := len((await log.stream("accounts")).partitions) or 1) < PARTITIONS_MAX:
            while len(stored) < count * TRANSFERS // (PARTITIONS_MAX + 1):
                await asyncio.sleep(0.1)
            await log.alter_stream("accounts", partitions=count + 1)


async def set_balances(urls: list[str], stored: list[TxReceipt]) -> None:
    brokers = [url.removeprefix("http://") for url in urls]
    settings = {"enable_idempotence": True, "metadata_max_age_ms": 2000, "request_timeout_ms": 8000}
    async with AIOKafkaProducer(bootstrap_servers=brokers, **settings) as producer:
        while len(stored) < TRANSFERS:
            partition = random.choice(sorted(await producer.partitions_for("accounts")))
            value = json.dumps({"balance": random.choice([0, 100, 100])}).encode()
            key = random.choice(ACCOUNTS).encode()
            await producer.send_and_wait("accounts", value, key, partition)
            await asyncio.sleep(random.expovariate(1 / 0.3))


async def decide(log: AsyncClient, account: str, change: int) -> TxAppend | None:
    """Return the append of a change, in any form of condition; None if the money is lacking."""
    form = random.choice(["record", "offset", "query"])
    if form == "query":
        seen = await log.query("accounts", {"by-key": account}, order="desc", limit=1)
        if not seen.records:
            return None
        name, (last,), condition = "accounts", seen.records, seen.condition
    else:
        last = await log.get("accounts", account)
        name, condition = "accounts", Unchanged(last)
        if form == "offset":
            name, condition = last.stream or "accounts@0", Unchanged(account, last.offset)
    balance = last.json()["balance"] + change
    record = Record.with_json({"change": change, "balance": balance}, account)
    return TxAppend(name, record, only_if=condition) if balance >= 0 else None


async def transfer(urls: list[str], stored: list[TxReceipt]) -> None:
    async with AsyncClient(urls, read_from=random.choice(["leader", "followers"])) as log:
        while len(stored) < TRANSFERS:
            (payer, payee), amount = random.sample(ACCOUNTS, 2), random.choice([30, 60, 100])
            with suppress(ConditionFailed, UnknownKey):
                parts = [await decide(log, payer, -amount), await decide(log, payee, amount)]
                await asyncio.sleep(random.expovariate(1 / 0.15))
                if None not in parts:
                    stored.append(await log.transact(parts))
            await asyncio.sleep(random.expovariate(1 / 0.15))


async def check_balances(log: AsyncClient) -> None:
    balances, changes = dict.fromkeys(ACCOUNTS, 0), []
    for record in await log.read("accounts", consistency="linearizable"):
        account, entry = record.key.decode(), record.json()
        if "change" in entry:
            changes.append(entry["change"])
            balance = balances[account] + entry["change"]
            assert balance >= 0, f"{record} overdraws the account"
            assert balance == entry["balance"], f"{record} has missed a change: it is {balance}"
        balances[account] = entry["balance"]
    assert not sum(changes), "a transfer was stored in part"
    assert len(changes) >= 2 * TRANSFERS, "the tellers make no progress"
    assert len((await log.stream("accounts")).partitions) == PARTITIONS_MAX


def simulate(sim: Sim) -> None:
    stored: list[TxReceipt] = []
    sim.run("admin", grow, sim.urls, stored)
    sim.run("kafka", set_balances, sim.urls, stored)
    sim.run("teller", transfer, sim.urls, stored, copies=3)
    sim.eventually(check_balances)
