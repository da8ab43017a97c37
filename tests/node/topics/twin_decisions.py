"""Conditional appends to a topic and to a plain stream, some time after the same reads."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import suppress
from typing import Any

from cute_logger.client import ConditionFailed, Record, TxAppend, Unchanged, UnknownKey

from .twins import FIRST_MS, KEYS, Twin, Twins

type Decision = tuple[str, Any]
"""The name for an append, and its condition."""


class Decisions:
    """The reads whose conditions are not used yet. They outlast growth and failovers."""

    def __init__(self, twins: Twins) -> None:
        self._twins = twins
        self._open: list[list[Decision]] = []
        self.outcomes: Counter[bool] = Counter()

    async def step(self) -> None:
        """Read both streams, and sometimes append to both under one of the earlier reads."""
        rng = self._twins.rng
        read = rng.choice([_by_record, _by_offset, _by_query])
        choices = rng.choice(KEYS), {"user": rng.choice("abc"), "price": rng.randrange(6)}
        limits = rng.choice([{}, {"limit": 2}, {"limit": 1, "order": "desc"}])
        with suppress(UnknownKey):
            self._open.append([await read(twin, *choices, limits) for twin in self._twins.both])
        if len(self._open) > 3:
            plain, topic = self._open.pop(rng.randrange(len(self._open)))
            value = json.dumps({"user": "a", "price": rng.randrange(6), "level": "info"})
            record = Record(value, rng.choice(KEYS), timestamp=FIRST_MS + rng.randrange(90_000))
            in_transaction = rng.random() < 0.3
            expected = await self._holds(plain, record, in_transaction)
            assert await self._holds(topic, record, in_transaction) == expected, topic
            self.outcomes[expected] += 1

    async def _holds(self, decision: Decision, record: Record, in_transaction: bool) -> bool:
        (name, condition), log = decision, self._twins.log
        try:
            if in_transaction:
                await log.transact([TxAppend(name, record, only_if=condition)])
            else:
                await log.produce(name, record, only_if=condition)
        except ConditionFailed:
            return False
        return True


async def _by_record(twin: Twin, key: str, item: dict, limits: dict) -> Decision:
    return twin.name, Unchanged(await twin.log.get(twin.name, key))


async def _by_offset(twin: Twin, key: str, item: dict, limits: dict) -> Decision:
    record = await twin.log.get(twin.name, key)
    return record.stream or f"{twin.name}@0", Unchanged(key, record.offset)


async def _by_query(twin: Twin, key: str, item: dict, limits: dict) -> Decision:
    return twin.name, (await twin.log.query(twin.name, item, **limits)).condition
