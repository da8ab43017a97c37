"""Fuzz Kafka's message encoding (`node.kafka.protocol`) and `ReceiveBuffer`, but not records."""

from __future__ import annotations

import uuid
from typing import Any

from cute_logger.node.kafka.protocol.envelope import (
    SIZE,
    Request,
    encode_request,
    encode_response,
    parse_request,
    parse_response,
)
from cute_logger.node.kafka.protocol.fields import KINDS, Array, MalformedRequest, Structure
from cute_logger.node.kafka.protocol.messages import API_VERSIONS, MESSAGES
from cute_logger.node.kafka.receive_buffer import ReceiveBuffer
from fuzz.choices import Choices, edited

_BITS = {"bool": 1, "int8": 8, "int16": 16, "int32": 32, "int64": 64}
_MESSAGES = sorted(MESSAGES.values())


def target(data: bytes) -> None:
    """Check that a request is rejected as malformed, or round-trips; likewise a response."""
    choices = Choices(data)
    message = choices.pick(_MESSAGES)
    version = message.oldest + choices.below(message.newest - message.oldest + 1)
    if choices.flag():
        parts = encode_request(message, version, choices.text(), _some(message.request, choices))
        sent = b"".join(parts)[SIZE.size :]
        sent = edited(sent, choices) if choices.flag() else sent
    else:
        sent = choices.rest()
    assert _joined(sent, choices) == sent
    try:
        request = parse_request(sent)
    except MalformedRequest:
        pass
    else:
        _check_request(request)
    values = _some(message.response, choices)
    answer = b"".join(encode_response(Request(message, version, 7, "", {}), values))
    if message.key == API_VERSIONS:
        return
    assert int.from_bytes(answer[: SIZE.size], "big") == len(answer) - SIZE.size
    again = parse_response(message, version, answer[SIZE.size :])
    written = encode_response(Request(message, version, 7, "", {}), _as_written(again))
    assert b"".join(written) == answer
    try:
        parse_response(message, version, edited(answer, choices))
    except MalformedRequest:
        return


def _check_request(request: Request) -> None:
    if request.message.key == API_VERSIONS and not request.fields:
        return
    fields = _as_written(request.fields)
    parts = encode_request(request.message, request.version, request.client, fields)
    again = parse_request(b"".join(parts)[SIZE.size :])
    assert _as_written(again.fields) == fields


def _joined(sent: bytes, choices: Choices) -> bytes:
    """Feed `sent` through a `ReceiveBuffer` in pieces of random size, and return what comes out."""
    received, at, taken = ReceiveBuffer(), 0, b""
    while at < len(sent):
        size = 1 + choices.below(64) if choices.left else len(sent)
        received.add(sent[at : at + size])
        at += size
        taken += received.take(choices.below(32)) or b""
    return taken + (received.take(received.size) or b"")


def _some(kind: Any, choices: Choices) -> Any:
    if isinstance(kind, Structure):
        return {field.name: _some(field.kind, choices) for field in kind.fields}
    if isinstance(kind, Array):
        return [_some(kind.member, choices) for _ in range(choices.below(3))]
    name = next(name for name, known in KINDS.items() if known is kind)
    if name in _BITS:
        half = 1 << (_BITS[name] - 1)
        return choices.flag() if name == "bool" else choices.number() % (2 * half) - half
    if name == "uuid":
        return uuid.UUID(bytes=choices.take(16).ljust(16, b"\0"))
    return [choices.binary()] if name == "bytes" else choices.text()


def _as_written(value: Any) -> Any:
    """Convert a decoded value to the encoder's input form, in which bytes are lists of parts."""
    if isinstance(value, memoryview):
        return [bytes(value)]
    if isinstance(value, dict):
        return {name: _as_written(each) for name, each in value.items()}
    return [_as_written(each) for each in value] if isinstance(value, list) else value
