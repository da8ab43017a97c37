"""Listings over HTTP: JSON and msgpack that are encoded a step at a time."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterable, Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Final

import msgspec
from aiohttp import web

from ..requests.listings.body import ListingBody
from ..requests.listings.scheduler import Build
from .bodies import JSON, MSGPACK
from .request import Request
from .responses import begin_stream, write_timeout

_MSGPACK_HEAD: Final = struct.Struct(">BI")
"""The type and the length of an array or a map."""
_MSGPACK_ARRAY: Final = 0xDD
_MSGPACK_MAP: Final = 0xDF


class ListingEncoder:
    """Encodes arrays and maps. A value in them may be the result of an earlier call."""

    def __init__(self, *, is_msgpack: bool) -> None:
        self._is_msgpack = is_msgpack
        self._encode = msgspec.msgpack.encode if is_msgpack else msgspec.json.encode
        self._comma, self._colon = (b"", b"") if is_msgpack else (b",", b":")

    async def array(self, steps: AsyncIterable[Sequence[object]]) -> ListingBody:
        """Encode the values of all steps as one array."""
        members = ListingBody()
        count = 0
        async for step in steps:
            for value in step:
                self._write(members, self._comma if count else b"", value)
                count += 1
        return self._enclose(members, count, _MSGPACK_ARRAY, b"[]")

    async def map(self, steps: AsyncIterable[Mapping[str, object]]) -> ListingBody:
        """Encode the entries of all steps as one map."""
        members = ListingBody()
        count = 0
        async for step in steps:
            self._write_entries(members, step)
            count += len(step)
        return self._enclose(members, count, _MSGPACK_MAP, b"{}")

    def fields(self, **values: object) -> ListingBody:
        """Encode a map of a few named values."""
        members = ListingBody()
        self._write_entries(members, values)
        return self._enclose(members, len(values), _MSGPACK_MAP, b"{}")

    def _write_entries(self, members: ListingBody, entries: Mapping[str, object]) -> None:
        for name, value in entries.items():
            comma = self._comma if members.size else b""
            self._write(members, comma + self._encode(name) + self._colon, value)

    def _write(self, members: ListingBody, prefix: bytes, value: object) -> None:
        if isinstance(value, ListingBody):
            members.write(prefix)
            members.extend(value)
        else:
            members.write(prefix + self._encode(value))

    def _enclose(self, members: ListingBody, count: int, kind: int, brackets: bytes) -> ListingBody:
        body = ListingBody()
        body.write(_MSGPACK_HEAD.pack(kind, count) if self._is_msgpack else brackets[:1])
        body.extend(members)
        if not self._is_msgpack:
            body.write(brackets[1:])
        return body


async def respond_with_listing(
    request: Request,
    build: Callable[[ListingEncoder], Awaitable[ListingBody]],
    selection: Hashable = None,
    *,
    is_narrow: bool = False,
) -> web.StreamResponse:
    """Respond with the result of `build`, in the format that the client prefers.

    `selection` has the parameters that the result depends on. A listing that `is_narrow` does not
    wait for the route's complete listings.
    """
    is_msgpack = request.wants_msgpack
    encoder = ListingEncoder(is_msgpack=is_msgpack)
    content_type = MSGPACK if is_msgpack else JSON
    return await respond_with_body(
        request, lambda: build(encoder), content_type, selection, is_narrow=is_narrow
    )


async def respond_with_body(
    request: Request,
    build: Build,
    content_type: str,
    selection: Hashable = None,
    *,
    is_narrow: bool = False,
) -> web.StreamResponse:
    """Like `respond_with_listing`, for any format. Raises as `write_timeout` does."""
    if request.transport is None:
        raise ConnectionResetError("the client disconnected")
    queue = f"{request.address}, narrow" if is_narrow else request.address
    key = request.caller, content_type, selection
    headers = {"Content-Type": content_type}
    async with request.context.listings.deliver(request.transport, build, queue, key) as delivery:
        if delivery.body.is_small:
            return web.Response(body=b"".join(delivery.pieces()), headers=headers)
        response = web.StreamResponse(headers=headers)
        response.content_length = delivery.body.size
        request.caller.charge(delivery.body.size)
        await begin_stream(request, response)
        for piece in delivery.pieces():
            async with write_timeout(request):
                await response.write(piece)
            await asyncio.sleep(0)  # a write does not wait while the client keeps up
        async with write_timeout(request):
            await response.write_eof()
        return response
