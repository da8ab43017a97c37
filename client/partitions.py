"""Streams with several partitions, as Kafka's tools create them: each partition is a stream."""

from __future__ import annotations

from collections.abc import Container
from typing import Literal
from zlib import crc32

from .loggers import get_logger

Partitioner = Literal["murmur2", "crc32"]
"""The hash of keys: that of the Java client, or that of librdkafka."""

_log = get_logger(__name__)
_WARNED_MAX = 100
EXPECTED_MAX = 10_000
"""Maximum number of streams for which one client remembers that it chose a partition."""
told: set[str] = set()
"""Streams for which the warning about partitions has been logged, or is not needed."""
_SEED = 0x9747B28C
_FACTOR = 0x5BD1E995
_MASK = 0xFFFFFFFF


def warn_of_partitions(about: str, count: int, expected: Container[str] = ()) -> None:
    """Warn, once for each stream, that a call covered only the first of `count` partitions.

    `about` is the stream's name or the request's path. A path that ends with the stream's name
    addresses all partitions, so it causes no warning. Nor does a stream in `expected`.
    """
    if count == 1:
        return
    stream, _, rest = about.rpartition("/streams/")[2].partition("/")
    is_first_only = (rest or stream == about) and stream not in expected
    if is_first_only and stream not in told and len(told) < _WARNED_MAX:
        told.add(stream)
        last = "" if count == 2 else f" to {stream}@{count - 1}"
        _log.warning(
            "%s has %d partitions, but this call uses only the first: the others are separate"
            " streams, %s@1%s",
            stream,
            count,
            stream,
            last,
        )


def partition_of(key: bytes, count: int, partitioner: Partitioner = "murmur2") -> int:
    """Return the partition, of `count`, to which Kafka's clients send a key.

    librdkafka sends an empty key to a random partition. Here it gets the first, as with
    librdkafka's `partitioner=consistent`.
    """
    return (crc32(key) if partitioner == "crc32" else _murmur2(key)) % count


def _murmur2(key: bytes) -> int:
    mixed = _SEED ^ len(key)
    end = len(key) & ~3
    for at in range(0, end, 4):
        word = int.from_bytes(key[at : at + 4], "little") * _FACTOR & _MASK
        word = (word ^ word >> 24) * _FACTOR & _MASK
        mixed = (mixed * _FACTOR & _MASK) ^ word
    if end < len(key):
        mixed = (mixed ^ int.from_bytes(key[end:], "little")) * _FACTOR & _MASK
    mixed = (mixed ^ mixed >> 13) * _FACTOR & _MASK
    return (mixed ^ mixed >> 15) & 0x7FFFFFFF
