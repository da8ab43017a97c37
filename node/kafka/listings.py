"""Kafka responses that may be long, and their encoding in steps."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from types import AsyncGeneratorType
from typing import Final, NamedTuple

from ...replication.runtime.steps import in_steps, next_step
from ..requests.listings.body import ListingBody
from .protocol.envelope import SIZE, Request
from .protocol.fields import Array, Structure, Values, Writer

_MEMBERS_PER_STEP: Final = 100
_PARTS_PER_STEP: Final = 20_000
"""Number of encoded values that also ends a step: one member may have a thousand partitions."""


class Listing(NamedTuple):
    """A response whose arrays of structures may be asynchronous generators.

    These run when the listing's turn comes, and not at all if it shares another caller's bytes.
    """

    values: Values
    selection: Hashable = None
    """All that the response depends on besides the state and the caller; None prevents sharing."""
    is_narrow: bool = False
    """Whether it has named items, and so must not wait for complete listings."""
    is_short: bool = False
    """Whether it takes one step, and so waits for no other listing."""

    def queue(self, request: Request) -> str | None:
        if self.is_short:
            return None
        return f"{request.message.name}, narrow" if self.is_narrow else request.message.name


async def describe_each[T](
    items: Iterable[T], describe: Callable[[T], Values]
) -> AsyncIterator[Values]:
    """Yield the members of an array of a `Listing`."""
    async for step in in_steps(items, _MEMBERS_PER_STEP):
        for item in step:
            yield describe(item)


class ListingEncoder:
    def __init__(self, request: Request, on_values: Callable[[Values], None]) -> None:
        """`on_values` sees the response's fields, and each member that is generated."""
        self._on_values = on_values
        self._message = request.message
        self._writer = Writer(
            request.version, is_flexible=request.version >= request.message.flexible
        )
        self._parts_in_step = 0

    async def encode(self, values: Values) -> ListingBody:
        """Encode the part of a response that follows its size and correlation id."""
        self._on_values(values)
        body = ListingBody()
        self._writer.tags()
        await self._write_structure(body, self._message.response, values)
        return body

    async def _write_structure(self, body: ListingBody, kind: Structure, values: Values) -> None:
        for field in kind.fields:
            if not field.since <= self._writer.version <= field.until:
                continue
            value = values.get(field.name, field.default)
            if isinstance(value, AsyncGeneratorType):
                assert isinstance(field.kind, Array)
                await self._write_array(body, field.kind, value)
            else:
                field.kind.write(self._writer, value)
        self._writer.tags()
        self._move_parts_to(body)

    async def _write_array(
        self, body: ListingBody, kind: Array, members: AsyncIterator[Values]
    ) -> None:
        assert isinstance(kind.member, Structure)
        self._move_parts_to(body)
        encoded = ListingBody()
        count = 0
        async for member in members:
            self._on_values(member)
            if AsyncGeneratorType in map(type, member.values()):
                await self._write_structure(encoded, kind.member, member)
            else:
                kind.member.write(self._writer, member)
                self._move_parts_to(encoded)
            count += 1
            if self._parts_in_step >= _PARTS_PER_STEP:
                self._parts_in_step = 0
                await next_step()
        self._writer.length(SIZE, count)
        self._move_parts_to(body)
        body.extend(encoded)

    def _move_parts_to(self, body: ListingBody) -> None:
        parts = self._writer.parts
        self._parts_in_step += len(parts)
        body.write(b"".join(parts))
        parts.clear()
