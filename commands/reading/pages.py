"""The types that the steps of a read share."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Any, TypeAlias

from ...client.models.streams import Page
from ...client.record import Record

Filters: TypeAlias = Mapping[str, Any]
"""The client's options that select records; empty to select all."""
ReadPages: TypeAlias = Callable[..., AsyncGenerator[Page]]
"""`AsyncClient.read_pages`, or a function that wraps it."""
Found: TypeAlias = AsyncGenerator[tuple[str | None, list[Record]]]
"""Records with their partition's label, which is None for a stream without partitions."""
OnNote: TypeAlias = Callable[[str], None]
"""A function that shows the user a note about a read in progress."""


class StreamReplaced(Exception):
    """The stream was deleted and created again during a read."""

    def __init__(self, stream: str) -> None:
        super().__init__(f"stream {stream} was deleted and created again")
