"""Retries with an idempotency key whose headers differ from attempt to attempt.

A key's digest covers all headers, but each attempt has its own trace context, and a `delay` gives a
later due time. After a conflict the client copies those headers from the original records, and
sends again. The leader still decides whether the rest is the same.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import Final

from msgspec.structs import replace

from ...common.headers import to_mapping
from ...common.moments import NOT_BEFORE
from ..errors import IdempotencyConflict, PartitionRequired, Refused
from ..record import Record
from ..transport.caller import ClusterCaller
from ..transport.calls.retry import Attempts
from .read_options import PAGE_RECORDS, ReadOptions
from .reads import request_page

TRACE_HEADERS: Final = frozenset({"traceparent", "tracestate", "baggage"})
"""The headers that OpenTelemetry's default propagators write."""


async def with_original_headers(
    caller: ClusterCaller,
    conflict: IdempotencyConflict,
    stream: str,
    first_offset: int,
    records: Sequence[Record],
    *,
    names: Set[str],
    is_delayed: bool,
    deadline: float,
) -> list[Record]:
    """Return `records` with the headers `names` of the original append at `first_offset`.

    If `is_delayed`, they also get its due time. They stay as they are if the original cannot be
    read. Raises `conflict` if a key or value differs; PartitionRequired for a topic's name.
    """
    if not (names or is_delayed):
        return [*records]
    originals: dict[int, Record] = {}
    offset, end = first_offset, first_offset + len(records)
    while offset < end:
        limit = min(end - offset, PAGE_RECORDS)
        options = ReadOptions(offset, limit, until=end, consistency="linearizable")
        try:
            page = await request_page(caller, stream, options, Attempts(deadline), is_exact=True)
        except PartitionRequired:
            raise
        except Refused as refusal:
            conflict.add_note(f"The original records could not be compared: {refusal.detail}")
            break
        for original in page.records:
            number = original.offset - first_offset
            if (original.key, original.value) != (records[number].key, records[number].value):
                raise conflict
            originals[number] = original
        offset, end = page.next_offset, min(end, page.high_watermark)
    if not originals:
        return [*records]
    # Compaction may have removed some. The records of one append usually share these headers.
    survivor = next(iter(originals.values()))
    if is_delayed and NOT_BEFORE in survivor.headers:
        names = {*names, NOT_BEFORE}
    return [
        _copy_headers(originals.get(number, survivor), record, names)
        for number, record in enumerate(records)
    ]


def _copy_headers(original: Record, record: Record, names: Set[str]) -> Record:
    """Return `record` with the headers `names` of `original`, at their original positions."""
    if all(name.lower() != "traceparent" for name in (*original.headers, *record.headers)):
        names = names - {"baggage"}  # outside a trace, a header of that name is the program's data
    pairs = [pair for pair in record.header_list if pair[0].lower() not in names]
    for position, pair in enumerate(original.header_list):
        if pair[0].lower() in names:
            pairs.insert(position, pair)
    return replace(record, headers=to_mapping(pairs))
