"""The table of Kafka messages, checked against kafka-python's."""

from __future__ import annotations

import random
import uuid
from typing import Any

import pytest
from kafka.protocol import admin, consumer, metadata, producer, sasl

from cute_logger.node.kafka.protocol.fields import (
    KINDS,
    Array,
    MalformedRequest,
    Reader,
    Structure,
    Writer,
)
from cute_logger.node.kafka.protocol.messages import API_VERSIONS, MESSAGES, Message

pytestmark = pytest.mark.slow

_MODULES = (admin, consumer, metadata, producer, sasl)
CASES = [
    pytest.param(message, version, id=f"{message.name}-{version}")
    for message in MESSAGES.values()
    for version in range(message.oldest, message.newest + 1)
]
SHARED_CASES = [case for case in CASES if "ConsumerGroup" not in case.id]
"""Cases that kafka-python supports. `test_consumer_protocol.py` tests the rest with librdkafka."""


def theirs(name: str) -> Any:
    return next(getattr(module, name) for module in _MODULES if hasattr(module, name))


def made(kind: Any, chance: random.Random) -> Any:
    """Return a random value for a field."""
    if isinstance(kind, Structure):
        return {field.name: made(field.kind, chance) for field in kind.fields}
    if isinstance(kind, Array):
        return [made(kind.member, chance) for _ in range(chance.randrange(3))]
    name = next(name for name, known in KINDS.items() if known is kind)
    if name == "uuid":
        return uuid.UUID(int=chance.getrandbits(128))
    if name in ("text", "text?"):
        return "".join(chance.choices("abcö", k=chance.choice((0, 3, 200))))
    if name == "bytes":
        return [chance.randbytes(chance.choice((0, 5, 200)))]
    return chance.randrange(2) if name == "bool" else chance.randrange(-100, 100)


def written(structure: Structure, message: Message, version: int, value: Any) -> bytes:
    writer = Writer(version, is_flexible=version >= message.flexible)
    structure.write(writer, value)
    return b"".join(writer.parts)


def read(structure: Structure, message: Message, version: int, data: bytes) -> Any:
    reader = Reader(data)
    reader.version, reader.is_flexible = version, version >= message.flexible
    return structure.read(reader)


@pytest.mark.parametrize(("message", "version"), SHARED_CASES)
def test_encoding_matches_kafka_python(message: Message, version: int) -> None:
    chance = random.Random(version)
    for structure, kind in ((message.request, "Request"), (message.response, "Response")):
        for _ in range(10):
            value = made(structure, chance)
            if message.key == API_VERSIONS:
                value["error"] = 0  # else they read version 0
            data = written(structure, message, version, value)
            decoded = theirs(message.name + kind).decode(data, version=version)
            decoded._header = None  # it asks for it
            assert decoded.encode(version=version) == data, decoded


@pytest.mark.parametrize(("message", "version"), CASES)
def test_messages_round_trip(message: Message, version: int) -> None:
    chance = random.Random(version)
    data = written(message.request, message, version, made(message.request, chance))
    again = read(message.request, message, version, data)
    assert data == written(message.request, message, version, _as_written(again))
    for size in range(len(data)):
        with pytest.raises(MalformedRequest):
            read(message.request, message, version, data[:size])


def _as_written(value: Any) -> Any:
    if isinstance(value, memoryview):
        return [value]
    if isinstance(value, dict):
        return {name: _as_written(each) for name, each in value.items()}
    return [_as_written(each) for each in value] if isinstance(value, list) else value
