"""The search for streams of log lines that have no retention.

No setting marks a stream as a log, and a stream of events is often meant to be kept forever. So a
stream's newest record decides; of a topic, that of its first partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from cute_logger.client.api.reads import ReadCalls
from cute_logger.client.errors import CuteError
from cute_logger.client.record import Record
from cute_logger.common.partitions import public_name


async def find_log_streams(
    client: ReadCalls, sizes: Mapping[str, int], timeout: float
) -> dict[str, int]:
    """Return the items of `sizes` whose streams hold log lines; an unreadable one is left out."""
    found = await asyncio.gather(*(_holds_log_lines(client, name, timeout) for name in sizes))
    return {name: sizes[name] for name, is_log in zip(sizes, found, strict=True) if is_log}


async def _holds_log_lines(client: ReadCalls, stream: str, timeout: float) -> bool:
    try:
        # A descending read would warn of the removed records of an emptied partition.
        records = await client.read(
            public_name(stream), -1, limit=1, consistency="local", timeout=timeout
        )
    except CuteError:
        return False
    return any(map(_is_log_line, records))


def _is_log_line(record: Record) -> bool:
    if record.key is not None:
        return False
    if record.headers.keys() & {"level", "logger"}:
        return True
    try:
        fields = msgspec.json.decode(record.value or b"", type=dict[str, msgspec.Raw])
    except ValueError, RecursionError, msgspec.DecodeError:
        return False
    return "message" in fields and not fields.keys().isdisjoint(("time", "level", "service"))
