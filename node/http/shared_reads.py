"""One response to several small reads: a list of the bodies that each would get alone.

A read that fails or has a large result gets null, and its client repeats it alone. So its error is
built, counted and logged as usual. Only an unknown key, which is an ordinary result, has its
problem in the list. A read that has to wait gets a handle, with which the client collects its
result. So it delays no other, and is not done twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
from aiohttp import web

from ...common.shared_calls import ALSO_HEADER, KEEP_REST, READS_MAX, REST_HEADER
from ...replication.errors import UnknownKey
from ...replication.state.stream import Stream
from ..requests.budgets import SMALL_BYTES
from ..requests.problems import describe, invalid, to_problem
from .late_reads import Read, Reads
from .request import Request
from .responses import encode_part, send_encoded

READ_US: Final = 25
"""Estimated CPU time in µs for one of the reads."""
WAIT_S: Final = 0.02
"""Longest time for which the reads that are ready wait for the others."""


def further_items(request: Request) -> list[str]:
    """Return the items of the header `Cute-Also`. Raises Problem `invalid_request`."""
    items = request.headers[ALSO_HEADER].split(",", READS_MAX)
    if len(items) >= READS_MAX:
        raise invalid(ALSO_HEADER, f"expected at most {READS_MAX - 1} items")
    return items


def count_fitting(stream: Stream, records: int) -> int:
    """Return how many reads of `records` records fit into a response, by the newest segment."""
    newest = stream.segments.row_at(stream.next_offset - 1)
    if newest is None or not newest.count:
        return READS_MAX
    return SMALL_BYTES // max(1, records * newest.size_bytes // newest.count)


async def send_shared[T](
    request: Request,
    items: Sequence[T],
    read: Callable[[T], Awaitable[msgspec.Raw | None]],
    count_max: int,
) -> web.Response:
    """Send the result of `read` for each item, which is its encoded body, or None if that is large.

    Only the first `count_max` items are read. Raises Problem `throttled` unless the caller's quota
    has room for all.
    """
    write, late = request.write, request.server.late_reads
    rest = request.headers.get(REST_HEADER)
    scope = request.path, request.wants_msgpack, len(items)
    is_first = rest is None or rest == KEEP_REST
    reads = late.take(rest, scope) if rest and not is_first else {}
    calls = len(items) if is_first else max(1, len(reads))
    write.admit_calls(calls)
    await request.context.time_slices.take(request.slot.share, READ_US * calls)
    if is_first and not late.is_full:
        reads = {at: asyncio.ensure_future(read(item)) for at, item in enumerate(items[:count_max])}
    try:
        await _wait_for(reads, needs_result=not is_first)
    finally:
        late.add(reads.values())

    entries: list[msgspec.Raw | str | None] = [None] * len(items)
    unfinished: Reads = {}
    room, results = SMALL_BYTES, 0
    for at, task in reads.items():
        if not task.done():
            unfinished[at] = task
            continue
        body, is_unknown_key = _body_of(request, task)
        if body is not None and len(body) <= room:
            room -= len(body)
            results += 1
            write.unknown_keys += is_unknown_key
            entries[at] = body
    if unfinished and rest is not None:
        handle = late.keep(unfinished, scope)
        for at in unfinished:
            entries[at] = handle
    write.keep_calls(results)
    return send_encoded(request, bytes(encode_part(request, entries)))


async def _wait_for(reads: Reads, *, needs_result: bool) -> None:
    """Wait up to `WAIT_S` for all reads; with `needs_result`, from when the first has ended."""
    if needs_result and reads:
        await asyncio.wait(reads.values(), return_when=asyncio.FIRST_COMPLETED)
    await asyncio.sleep(0)  # enough for reads from memory
    if unfinished := [task for task in reads.values() if not task.done()]:
        await asyncio.wait(unfinished, timeout=WAIT_S)


def _body_of(request: Request, task: Read) -> tuple[msgspec.Raw | None, bool]:
    """Return a finished read's entry, and whether it is the problem of an unknown key."""
    if (error := task.exception()) is None:
        return task.result(), False
    error.__traceback__ = None  # a cycle would keep the records until the next GC
    if isinstance(error, UnknownKey):
        return encode_part(request, describe(to_problem(error, writes=False), request.id)), True
    return None, False
