"""One response to several small reads: a list of the bodies that each would get alone.

A read that fails, has to wait or has a large result gets null, and its client repeats it alone. So
it delays no other, and its error is built, counted and logged as usual. Only an unknown key, which
is an ordinary result, has its problem in the list.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from ...common.shared_calls import ALSO_HEADER, READS_MAX
from ...replication.errors import UnknownKey
from ..requests.budgets import SMALL_BYTES
from ..requests.problems import describe, invalid, to_problem
from .request import Request
from .responses import encode_part, send_encoded

READ_US: Final = 25
"""Estimated CPU time in µs for one of the reads."""
WAIT_S: Final = 0.02
"""Longest time for which the reads that are ready wait for the others."""
LATE_MAX: Final = 64
"""Number of reads that outlast their responses, from which no read shares a request.

They are not cancelled: that would free their slots at a worker thread, but not end their jobs.
"""


def further_items(request: Request) -> list[str]:
    """Return the items of the header `Cute-Also`. Raises Problem `invalid_request`."""
    items = request.headers[ALSO_HEADER].split(",", READS_MAX)
    if len(items) >= READS_MAX:
        raise invalid(ALSO_HEADER, f"expected at most {READS_MAX - 1} items")
    return items


async def send_shared[T](
    request: Request, items: Sequence[T], read: Callable[[T], Awaitable[msgspec.Raw | None]]
) -> web.Response:
    """Send the result of `read` for each item, which is its encoded body, or None if that is large.

    Raises Problem `throttled` unless the caller's quota has room for all.
    """
    write = request.write
    write.admit_calls(len(items))
    await request.context.time_slices.take(request.slot.share, READ_US * len(items))
    late = request.server.late_reads
    if len(late) >= LATE_MAX:
        write.keep_calls(0)
        return send_encoded(request, bytes(encode_part(request, [None] * len(items))))
    reading = [asyncio.ensure_future(read(item)) for item in items]
    try:
        await asyncio.sleep(0)  # enough for reads from memory
        if unfinished := [task for task in reading if not task.done()]:
            await asyncio.wait(unfinished, timeout=WAIT_S)
    finally:
        for task in reading:
            if not task.done():
                late.add(task)
                task.add_done_callback(partial(_forget, late))

    bodies: list[msgspec.Raw | None] = []
    room = SMALL_BYTES
    for task in reading:
        body, is_unknown_key = _body_of(request, task)
        if body is not None and len(body) <= room:
            room -= len(body)
            write.unknown_keys += is_unknown_key
            bodies.append(body)
        else:
            bodies.append(None)
    write.keep_calls(sum(body is not None for body in bodies))
    return send_encoded(request, bytes(encode_part(request, bodies)))


def _forget(late: set[asyncio.Future[Any]], task: asyncio.Future[Any]) -> None:
    late.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        error.__traceback__ = None


def _body_of(
    request: Request, task: asyncio.Future[msgspec.Raw | None]
) -> tuple[msgspec.Raw | None, bool]:
    """Return a read's entry in the list, and whether it is the problem of an unknown key."""
    if not task.done():
        return None, False
    if (error := task.exception()) is None:
        return task.result(), False
    error.__traceback__ = None  # a cycle would keep the records until the next GC
    if isinstance(error, UnknownKey):
        return encode_part(request, describe(to_problem(error, writes=False), request.id)), True
    return None, False
