"""Streams with several partitions, as Kafka's tools create them: each partition is a stream."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Literal
from urllib.parse import unquote
from zlib import crc32

from .loggers import get_logger

Partitioner = Literal["murmur2", "crc32"]
"""The hash of keys: that of the Java client, or that of librdkafka."""

_log = get_logger(__name__)
_WARNED_MAX = 100
EXPECTED_MAX = 10_000
"""Maximum number of streams for which one client remembers that it chose a partition."""
_silenced_streams: set[str] = set()
"""Streams for which the warning about partitions has been logged, or is not needed."""
_warned_groups: dict[str, set[str]] = {}
"""The streams that were silenced by their own warning, with the groups that have had theirs."""
_is_silenced = ContextVar("is_partition_warning_silenced", default=False)
_replacement = ContextVar[Callable[[str, int], None] | None]("warning_replacement", default=None)
_reading_group = ContextVar[str | None]("reading_group", default=None)
_APPEND_ADVICE = "to spread keys over all, append to log.partition(stream, key)"
_READ_ADVICE = "read_log and tail_log cover all"
_DEAD_LETTER_ADVICE = "workers put all dead letters there, unless they name another partition"
_ADVICE = {
    "counts": "count covers all",
    "dead-letters": _DEAD_LETTER_ADVICE,
    "dismiss": _DEAD_LETTER_ADVICE,
    "idempotency": "ask the partition that got the append, as log.partition names it",
    "indexes": "`cute index` with --all-partitions covers all",
    "jobs": 'work and wait_for_jobs with partition="all" cover all',
    "keys": 'get with partition="all" covers all',
    "lease": 'consume with partition="all" covers all',
    "offset": 'consume, work and wait_for_jobs with partition="all" cover all, and so do'
    " log.group and `cute group commit --all`",
    "resend": _DEAD_LETTER_ADVICE,
    "search": 'search and query with partition="all" cover all',
    "trim": "`cute stream trim` with a time or `latest` covers all",
}
"""The way to cover the whole topic, by the part of a request's path after the stream."""
_SEED = 0x9747B28C
_FACTOR = 0x5BD1E995
_MASK = 0xFFFFFFFF


@contextmanager
def no_partition_warning() -> Iterator[None]:
    """Omit the warning in this block and in the tasks that it starts; on the event loop only."""
    previous = _is_silenced.get()
    _is_silenced.set(True)
    try:
        yield
    finally:
        # Not `reset`, which fails if the garbage collector closes the coroutine.
        _is_silenced.set(previous)


def silence_partition_warning(*streams: str) -> None:
    """Omit the warning for `streams` from now on, because the caller covers their partitions.

    It lasts until the process ends. For single calls, use `no_partition_warning`.
    """
    _silenced_streams.update(streams)


@contextmanager
def replace_partition_warning(warn: Callable[[str, int], None]) -> Iterator[None]:
    """Call `warn` with the topic and its number of partitions, instead of logging the warning.

    This applies to the block and to the tasks that it starts; on the event loop only.
    """
    token = _replacement.set(warn)
    try:
        yield
    finally:
        _replacement.reset(token)


def consumer_context(group: str) -> Context:
    """Return a context in which a read gets the warning of a consumer of `group`."""
    context = copy_context()
    context.run(_reading_group.set, group)
    return context


def warn_of_partitions(
    about: str, count: int, expected: Container[str] = (), *, writes: bool = False
) -> None:
    """Warn that a call covered only the first of `count` partitions, and name the call for all.

    It warns once for each stream, and once for each group that consumes it or works on it.

    `about` is the stream's name or the request's path. A path that ends with the stream's name
    addresses all partitions, so it causes no warning. Nor does a stream in `expected`, except for a
    group: that a program chooses the partitions of its keys says nothing about its consumers.
    """
    if count == 1 or _is_silenced.get():
        return
    prefix, _, place = about.rpartition("/streams/")
    stream, _, rest = place.partition("/")
    if not stream or (prefix and not rest):
        return
    route = rest.partition("/")[0]
    group = _reading_group.get()
    if route in ("lease", "jobs"):
        group = unquote(prefix.rpartition("/")[2])
    elif group is not None:
        route = "lease"
    if (group is None and stream in expected) or not _is_first_warning(stream, group):
        return
    if (warn := _replacement.get()) is not None:
        warn(stream, count)
        return
    advice = _ADVICE.get(route, _APPEND_ADVICE if writes else _READ_ADVICE)
    if group is not None:
        advice = f"for group {group}, {advice}"
    _log.warning(
        "%s has %d partitions, but this call uses only the first: %s. The others are separate"
        " streams, %s@1%s",
        stream,
        count,
        advice,
        stream,
        "" if count == 2 else f" to {stream}@{count - 1}",
    )


def warn_of_transaction(header: str | None, expected: Container[str]) -> None:
    """Warn of the topic that a transaction's response names in `Cute-Topic: NAME=COUNT`."""
    stream, _, count = (header or "").partition("=")
    if count.isdecimal():
        warn_of_partitions(stream, int(count), expected, writes=True)


def _is_first_warning(stream: str, group: str | None) -> bool:
    """Record a warning; return False if it is a repetition, or not needed."""
    if stream not in _silenced_streams:
        if len(_silenced_streams) >= _WARNED_MAX:
            return False
        _silenced_streams.add(stream)
        _warned_groups[stream] = set() if group is None else {group}
        return True
    groups = _warned_groups.get(stream)
    if group is None or groups is None or group in groups or len(groups) >= _WARNED_MAX:
        return False
    groups.add(group)
    return True


def partition_name(topic: str, number: int) -> str:
    return f"{topic}@{number}" if number else topic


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
