"""A tail of one among many partitions, which share a `ReadBudget`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Protocol

from ..models.streams import Page
from .tail import Tail


class NewTail(Protocol):
    def __call__(self, stream_id: str | None, start: int | None, *, waits: bool) -> Tail: ...


async def catch_up_and_follow(
    new_tail: NewTail, stream_id: str | None, start: int | None
) -> AsyncGenerator[Page, None]:
    """Yield pages as `Tail.pages` does, but subscribe only at the end of the stream.

    Each subscription gets a page at once, whereas requests take turns.
    """
    tail = new_tail(stream_id, start, waits=False)
    async with aclosing(tail.pages(until_empty=True)) as pages:
        async for page in pages:
            yield page
    async with aclosing(new_tail(tail.stream_id, tail.offset, waits=True).pages()) as pages:
        async for page in pages:
            yield page
