"""Any Kafka request gets a response or a closed connection, whatever its fields. The node never
fails on it, and leaks no resources."""

from __future__ import annotations

import asyncio
import contextlib
import random
import uuid
from typing import Any

import pytest

from cute_logger.node.kafka.handlers import membership
from cute_logger.node.kafka.protocol.fields import KINDS, Array, Structure
from cute_logger.node.kafka.protocol.messages import Message
from support.kafka import BY_NAME, batch, kafka

pytestmark = pytest.mark.slow

NUMBERS = {"bool": 1, "int8": 7, "int16": 15, "int32": 31, "int64": 63}
TEXTS = ("orders", "orders", "billing", "", "_audit", "a/b", "é" * 200, "compact", "-5")
BATCHES = (batch(b"a"), batch(b"a", b"b", producer=(1, 0, 0)), b"", b"x" * 70)
AT_MOST = {"wait_ms": 5, "rebalance_ms": 50, "session_ms": 50, "timeout_ms": 1000}
"""Upper limits for timeout fields, which keep the test fast."""


def some(kind: Any, chance: random.Random, name: str = "") -> Any:
    """Return a random field value, valid or invalid."""
    if isinstance(kind, Structure):
        return {field.name: some(field.kind, chance, field.name) for field in kind.fields}
    if isinstance(kind, Array):
        return [some(kind.member, chance, name) for _ in range(chance.choice((0, 1, 1, 2)))]
    known = next(known for known, each in KINDS.items() if each is kind)
    if known in ("text", "text?"):
        return chance.choice(TEXTS)
    if known == "uuid":
        return uuid.UUID(int=chance.getrandbits(1))
    if known == "bytes":
        return [chance.choice(BATCHES)]
    edge = 2 ** NUMBERS[known] - 1
    number = chance.choice((0, 0, 1, 2, -1, -2, edge, -edge - 1)) if edge > 1 else 1
    return min(number, AT_MOST.get(name, edge))


async def ask(node: Any, message: Message, version: int, count: int) -> None:
    chance = random.Random(f"{message.name} {version}")
    for _ in range(count):
        fields = some(message.request, chance)
        async with kafka(node.config.http) as end:
            sent = end.send(message.name, version, **fields)
            if fields.get("acks") == 0:
                sent = end.send("ApiVersions", 0)
            with contextlib.suppress(asyncio.IncompleteReadError):
                await end.answer(sent)


async def test_arbitrary_request_fields_get_a_response_or_a_disconnect(
    node: Any, caplog: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(membership, "SESSION_S_MIN", 0.0)
    await node.create("orders")
    await node.create("compact", **{"cleanup.policy": "compact"})
    async with asyncio.TaskGroup() as tasks:
        for message in BY_NAME.values():
            for version in range(message.oldest, message.newest + 1):
                tasks.create_task(ask(node, message, version, 5))
    assert [each for each in caplog.records if each.levelname == "ERROR"] == []
    context = node.context
    await node.until(lambda: not context.in_flight)
    assert (context.bodies.taken, context.responses.taken, context.polls) == (0, 0, {})
