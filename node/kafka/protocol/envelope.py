"""Headers of Kafka requests and responses: size, API key, version and correlation id."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from cute_logger.common.units import MiB
from cute_logger.storage.filesystem import Buffer

from .fields import MalformedRequest, Reader, Values, Writer
from .messages import API_VERSIONS, MESSAGES, PRODUCE, Message

SIZE: Final = struct.Struct(">i")
"""The size field that precedes each request and response."""
KIND: Final = struct.Struct(">ih")
"""The start of a request: its size and its API key."""
_HEAD: Final = struct.Struct(">hhih")
"""A request's API key, version and correlation id, and the length of its client id."""
_RESPONSE_HEAD: Final = struct.Struct(">ii")


OTHERS_BYTES_MAX: Final = 1 * MiB
"""Maximum size of a request other than Produce; its fields may stay in memory for minutes."""
_CLIENT_CHARS_MAX: Final = 255


class UnsupportedRequest(MalformedRequest):
    """The request's API key or version is not supported."""


class Request(NamedTuple):
    message: Message
    version: int
    correlation: int
    """The correlation id, which the response repeats."""
    client: str
    """The client id, cut to 255 characters."""
    fields: Values


def parse_request(data: bytes) -> Request:
    """Parse a request. Raises MalformedRequest, UnsupportedRequest.

    An ApiVersions of an unknown version is returned as version 0, without fields.
    """
    reader = Reader(data)
    head = _parse_head(reader)
    message = head.message
    if message.key != PRODUCE and len(data) > OTHERS_BYTES_MAX:
        raise MalformedRequest(
            f"{message.name} request of {len(data)} bytes exceeds the limit of {OTHERS_BYTES_MAX}"
        )
    if not message.oldest <= head.version <= message.newest:
        return head._replace(version=0)
    head.fields.update(message.request.read(reader))
    return head


def parse_produce_head(reader: Reader) -> Request:
    """Parse the header of a Produce and its fields before `topics`.

    Raises MalformedRequest if the request is invalid or is not a Produce.
    """
    head = _parse_head(reader)
    if head.message.key != PRODUCE:
        raise MalformedRequest(f"{head.message.name} request exceeds the size limit")
    for name, kind, since, _, default in head.message.request.fields[:-1]:
        head.fields[name] = kind.read(reader) if since <= head.version else default
    return head


def _parse_head(reader: Reader) -> Request:
    """Parse a request's header, and set the reader to its version if that is known."""
    key, version, correlation, length = reader.numbers(_HEAD)
    client = str(reader.take(length), "utf-8", "replace")[:_CLIENT_CHARS_MAX]
    message = MESSAGES.get(key)
    if message is None:
        raise UnsupportedRequest(f"API key {key}, version {version}")
    if message.oldest <= version <= message.newest:
        reader.set_version(version, message.flexible)
        reader.skip_tags()
    elif key != API_VERSIONS:
        raise UnsupportedRequest(f"{message.name} version {version}")
    return Request(message, version, correlation, client, {})


def encode_response(request: Request, values: Values) -> list[Buffer]:
    """Encode a response as a list of buffers."""
    message, version = request.message, request.version
    is_flexible = version >= message.flexible
    writer = Writer(version, is_flexible=is_flexible)
    writer.parts.append(b"")
    if message.key != API_VERSIONS:  # it has the old header: no version is agreed yet
        writer.tags()
    message.response.write(writer, values)
    writer.parts[0] = response_head(request, sum(map(len, writer.parts)))
    return writer.parts


def response_head(request: Request, body_bytes: int) -> bytes:
    """Encode a response's size and correlation id, given the number of bytes that follow."""
    return _RESPONSE_HEAD.pack(body_bytes + _RESPONSE_HEAD.size - SIZE.size, request.correlation)


def encode_request(message: Message, version: int, client: str, fields: Values) -> list[Buffer]:
    """Encode a request to another node as a list of buffers."""
    writer = Writer(version, is_flexible=version >= message.flexible)
    name = client.encode()
    head = (_HEAD.pack(message.key, version, 0, len(name)), name)
    writer.tags()
    message.request.write(writer, fields)
    size = sum(map(len, head)) + sum(map(len, writer.parts))
    return [SIZE.pack(size), *head, *writer.parts]


def parse_response(message: Message, version: int, data: bytes) -> Values:
    """Parse another node's response. Raises MalformedRequest."""
    reader = Reader(data)
    reader.at = _RESPONSE_HEAD.size - SIZE.size
    reader.set_version(version, message.flexible)
    if message.key != API_VERSIONS:
        reader.skip_tags()
    return message.response.read(reader)
