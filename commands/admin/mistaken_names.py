"""The lookups for a user who has named a group where a stream belongs."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ...client.errors import UnknownStream
from ...client.internal import count_open_letters
from ...common.partitions import public_name
from .calls import advisory, map_concurrently

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupInfo

STREAMS_MAX: Final = 100
"""Maximum number of streams that are searched for a group's letters."""


async def find_group(client: AsyncClient, name: str) -> GroupInfo | None:
    """Return the group `name`; None if there is none, or the lookup fails or is slow."""
    return await advisory(client.group(name))


async def find_letter_streams(client: AsyncClient, group: str) -> list[str]:
    """Return the streams with open dead letters of `group`; none if the lookup fails or is slow."""
    return await advisory(_letter_streams(client, group)) or []


async def _letter_streams(client: AsyncClient, group: str) -> list[str]:
    async def has_letter(stream: str) -> bool:
        with suppress(UnknownStream):
            return bool(await client.dead_letters(public_name(stream), group=group, limit=1))
        return False

    streams = [each.stream for each in (await count_open_letters(client)).streams[:STREAMS_MAX]]
    found = await map_concurrently(has_letter, streams)
    return sorted(stream for stream, has_one in zip(streams, found, strict=True) if has_one)
