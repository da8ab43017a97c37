"""The path of a request on both log routes: receive, wait, decompress, convert, append, count.

A body may be larger than the node's memory budget, so every stage writes to a `Spool`. Nothing is
appended until all of the body is converted: senders repeat or drop a refused request as a whole.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from typing import Final, TypeAlias

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from cute_logger.common.log_lines import LOG_STREAM_CONFIG
from cute_logger.common.units import MiB
from cute_logger.replication.model.types import Receipt

from ...config import LOG_BYTES_MAX
from ...requests.admission.thresholds import TINY_BYTES
from ...requests.names import STREAM_NAME, checked_name, resolve_name
from ...requests.problems import invalid, to_problem
from ...requests.queries import AppendQuery, WriteQuery
from ...requests.reads.freshness import catch_up_before_refusing
from ..bodies import body_too_large, check_headers, wait_for_body
from ..encodings import SLICE_BYTES, decompress_slices, estimated_size
from ..flows import enter_admission
from ..request import Request
from .batches import Packer, append_all, create_packer, create_stream
from .spool import Bytes, Spool, SpooledBatches, slices

STREAM: Final = "logs"
RECORDS_BYTES_MAX: Final = 512 * MiB
"""Limit on the records of one request, each of which has a copy of its OTLP resource."""

Step: TypeAlias = Callable[[Bytes], Iterable[bytes] | None]
"""A function that returns the pieces of a rewritten body, or None to leave it as it is."""


def _given_stream(request: Request) -> tuple[str, str]:
    """Return the parameter or header that names the stream, and its value."""
    if (name := request.rel_url.query.get("stream")) is not None:
        return "stream", name
    return "Cute-Stream", request.headers.get("Cute-Stream", STREAM)


def requested_streams(request: Request) -> list[str]:
    _, name = _given_stream(request)
    return [name]


def count_refusal(request: Request, error: Exception, failure: web.Response) -> web.Response:
    """Count a refused request for its stream, and return its response unchanged."""
    assert request.address is not None
    name = resolve_name(_given_stream(request)[1]).stored
    stream = name if STREAM_NAME.fullmatch(name) else STREAM
    problem = to_problem(error, writes=True)
    request.context.log_tally.count_refusal(request.address, stream, problem)
    return failure


async def store_logs(
    request: Request,
    query: WriteQuery,
    convert: Callable[[Bytes, Packer], None],
    respond: Callable[[str, Packer], web.Response],
    steps: Sequence[Step] = (),
) -> web.StreamResponse:
    """Append the lines that `convert` finds in the body, after `steps` have rewritten it.

    `respond` gets the stream's name and the packer, which has the counts. Raises Problem.
    """
    request.target = request.resolve(checked_name(*_given_stream(request), writes=True))
    context, stream = request.context, request.target.stored
    request.caller.check("write", stream=stream)
    request.write.stream = request.slot.stream = stream
    if (request.content_length or 0) > context.log_bytes_max and context.has_caught_up:
        await catch_up_before_refusing(context)  # a stream's new settings may have raised the limit
    if encoding := check_headers(request, context.log_bytes_max):
        steps = [lambda data: decompress_slices(encoding, slices(data, SLICE_BYTES)), *steps]
    with closing(SpooledBatches(context)) as batches:
        with ExitStack() as spools:
            body = _Body(request, spools)
            await body.receive()
            packer = await create_packer(request, stream, RECORDS_BYTES_MAX)
            packer.keep = batches.append

            def pack(data: Bytes) -> None:
                convert(data, packer)
                packer.flush()
                batches.finish()

            try:
                await body.convert(steps, pack, is_encoded=bool(encoding))
            finally:  # the bytes that the request holds are charged when it ends
                request.write.charge_expansion(max(body.size, batches.size))
        request.write.submit(batches.bytes_in_memory)

        def on_stored(receipt: Receipt | None) -> web.Response:
            counts = Counter[str]() if receipt and receipt.duplicate else packer.counts
            context.log_tally.count_lines(request.address or "", stream, counts)
            return respond(stream, packer)

        if not batches:
            return on_stored(None)
        creating = AppendQuery(redirect=query.redirect, timeout_ms=query.timeout_ms, create=1)
        if not context.stream_config(stream):
            response = await create_stream(request, creating, stream, LOG_STREAM_CONFIG)
            if response.status == 307:
                return response
        return await append_all(request, creating, batches, on_stored, has_part_keys=True)


class _Outgrown(Exception):
    """The body has expanded beyond the size for which it has a turn."""


class _Body:
    """A request's body in its current stage; `spools` closes whatever is left of the stages."""

    def __init__(self, request: Request, spools: ExitStack) -> None:
        self._request = request
        self._spools = spools
        self._received = spools.enter_context(closing(Spool(request.context, is_received=True)))
        self._spool = self._received
        self._announced_bytes = min(request.content_length or 0, self._received.memory_max)
        """The part of the body's announced size that will be in memory."""
        self.size = 0
        """Size of the body, as far as it was decompressed."""

    async def receive(self) -> None:
        request = self._request
        try:
            if request.content.is_eof():
                await self._read(request)
            else:
                request.write.check_room(self._announced_bytes)
                await wait_for_body(request, self._read, is_retried=True)
        except (HttpProcessingError, web.RequestPayloadError) as error:
            raise invalid("body", "invalid transfer encoding") from error
        request.body = b""

    async def convert(
        self, steps: Sequence[Step], pack: Callable[[Bytes], None], *, is_encoded: bool
    ) -> None:
        """Wait for a turn; call `pack` on a thread with the body, after `steps` have rewritten it.

        A body that is much larger than estimated starts again, in the lane for its size.
        """

        def run() -> bool:
            data = self._received.finish()
            size_max = None if write.is_in_largest_lane else 2 * max(write.turn_bytes, TINY_BYTES)
            try:
                for step in steps:
                    data = (
                        data if (pieces := step(data)) is None else self._rewrite(pieces, size_max)
                    )
            except _Outgrown:
                return False
            self.size = len(data)
            pack(data)
            return True

        size, write = len(self._received), self._request.write
        if is_encoded and self._received.bytes_in_memory == size:
            size = min(estimated_size(self._received.finish()[:size]), LOG_BYTES_MAX)
        enter_admission(self._request, "logs", size)
        while not await write.run(run):
            await write.wait_for_turn(2 * self.size)

    async def _read(self, request: Request) -> None:
        spool = self._spool
        while chunk := await request.content.readany():
            self._check_size(chunk, spool)
            request.write.hold(spool.bytes_in_memory + len(chunk), self._announced_bytes)
            if spool.has_room(len(chunk)):
                spool.add(chunk)
            else:
                await asyncio.to_thread(spool.add, chunk)

    def _rewrite(self, pieces: Iterable[bytes], size_max: int | None) -> Bytes:
        """Return the next stage. Raises _Outgrown above `size_max`, and keeps only the first."""
        previous = self._spool
        spool = self._spool = self._spools.enter_context(closing(Spool(self._request.context)))
        try:
            for piece in pieces:
                self._check_size(piece, spool)
                spool.add(piece)
                self.size = len(spool)
                if size_max is not None and self.size > size_max:
                    spool.close()
                    raise _Outgrown
        finally:
            if previous is not self._received or size_max is None:
                previous.close()
        return spool.finish()

    def _check_size(self, piece: bytes, spool: Spool) -> None:
        if len(spool) + len(piece) > (limit := self._request.context.log_bytes_max):
            raise body_too_large(limit)
