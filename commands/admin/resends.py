"""The groups whose work a resend of dead letters repeats."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from ...client.api.dead_letters import PAGE_LETTERS, Selection
from ...client.errors import CuteError, UnknownStream
from ...client.internal import dead_letter_pages
from ...client.protocol.wire import STREAM_NAME
from ...replication.model.partitions import base_stream_name
from .calls import map_concurrently

if TYPE_CHECKING:
    from ...client import AsyncClient, DeadLetter

CHECK_S: Final = 5.0
"""Timeout of the lookup of all groups, and of each letter that is named by its offset."""
ORIGINS_MAX: Final = 10_000


@dataclass(slots=True)
class OtherGroups:
    """The groups that get a resent record although it did not fail for them, by topic."""

    certain: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    possible: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """Groups that read the topic, but have no position in the record's partition."""
    has_letters: bool = False
    failure: str | None = None
    """The reason why groups may be missing."""


async def find_other_groups(
    client: AsyncClient, selection: Selection, offsets: Sequence[int]
) -> OtherGroups:
    """Return the other groups of the letters at `offsets`, or else of the selected letters.

    Raises only the errors of listing a selection, without which it cannot be resent either.
    """
    found = OtherGroups()
    owners: dict[str, str | None] = {}  # by partition; None if its letters are of several groups
    try:
        async for letter in _letters(client, selection, offsets):
            found.has_letters = True
            if owners.setdefault(letter.origin, letter.group) != letter.group:
                owners[letter.origin] = None
            if len(owners) > ORIGINS_MAX:
                found.failure = f"the letters come from more than {ORIGINS_MAX:,} streams"
                break
    except CuteError as error:
        if not offsets:
            raise
        found.failure = error.detail

    async def add_readers(origin: str) -> None:
        try:
            await _add_readers(client, origin, owners[origin], found)
        except CuteError as error:
            found.failure = error.detail

    try:
        async with asyncio.timeout(CHECK_S):
            await map_concurrently(add_readers, filter(STREAM_NAME.fullmatch, owners))
    except TimeoutError:
        found.failure = f"the check took more than {CHECK_S:g} s"
    return found


async def _letters(
    client: AsyncClient, selection: Selection, offsets: Sequence[int]
) -> AsyncIterator[DeadLetter]:
    if not offsets:
        async for page in dead_letter_pages(client, selection, PAGE_LETTERS):
            for letter in page.letters:
                yield letter
    with suppress(UnknownStream):  # the resend reports it
        for offset in offsets:
            for letter in await client.dead_letters(
                selection.stream, state="all", offset=offset, until=offset + 1, timeout=CHECK_S
            ):
                if letter.receipt is None:  # else the resend appends nothing
                    yield letter


async def _add_readers(
    client: AsyncClient, origin: str, owner: str | None, found: OtherGroups
) -> None:
    for group in await client.groups(stream=origin):
        if group.name != owner:
            has_position = any(each.offset is not None or each.lease for each in group.streams)
            by_topic = found.certain if has_position else found.possible
            by_topic[base_stream_name(origin)].add(group.name)
