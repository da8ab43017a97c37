"""A tail of one among many partitions, which share a `ReadBudget`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Protocol

from ..models.streams import Page
from ..read_budget import ReadBudget
from .tail import Tail


class NewTail(Protocol):
    def __call__(self, stream_id: str | None, start: int | None, *, waits: bool) -> Tail: ...


async def catch_up_and_follow(
    new_tail: NewTail, budget: ReadBudget, stream_id: str | None, start: int | None
) -> AsyncGenerator[Page]:
    """Yield pages as `Tail.pages` does, but do not subscribe while many partitions are behind.

    Each subscription gets a page at once, whereas requests take turns.
    """
    tail = new_tail(stream_id, start, waits=False)
    async with aclosing(tail.pages(until_empty=True)) as pages:
        async for page in pages:
            yield page
            # A partition that keeps getting records may never have an empty page.
            if page.next_offset >= page.high_watermark or budget.has_credit_for_busy:
                break
    async with aclosing(new_tail(tail.stream_id, tail.offset, waits=True).pages()) as pages:
        async for page in pages:
            yield page
