"""The types that the steps of a read share."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Any, Final, TypeAlias

from ...client.global_order.places import Place
from ...client.global_order.topic_range import NO_OFFSET
from ...client.models.streams import Page
from ...client.record import Record

PAGE_RECORDS: Final = 10_000
"""Most records in a page that a command asks for."""

Filters: TypeAlias = Mapping[str, Any]
"""The client's options that select records; empty to select all."""
Bound: TypeAlias = int | Place | None
"""An end of a read: an offset, a place in a topic, or None for no limit."""
ReadPages: TypeAlias = Callable[..., AsyncGenerator[Page]]
"""`AsyncClient.read_pages`, or a function that wraps it."""
Found: TypeAlias = AsyncGenerator[list[Record]]
"""The records that a command prints. Those of a topic or a pattern have their `stream`."""
OnNote: TypeAlias = Callable[[str], None]
"""A function that shows the user a note about a read in progress."""


def is_of_topic(page: Page) -> bool:
    return page.next_offset == NO_OFFSET


class StreamReplaced(Exception):
    """The stream was deleted and created again during a read."""

    def __init__(self, stream: str) -> None:
        super().__init__(f"stream {stream} was deleted and created again")
