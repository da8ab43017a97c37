"""The groups whose work a resend of dead letters would repeat, for its dry run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from ...client.api.dead_letters import PAGE_LETTERS, Selection
from ...client.errors import UnknownStream
from ...client.internal import commit_metadata, dead_letter_pages
from ...client.protocol.wire import STREAM_NAME
from ...common.history_groups import is_history_note
from ...common.partitions import public_name, stored_name, topic_of
from .calls import Checks, Effort, map_concurrently

if TYPE_CHECKING:
    from ...client import AsyncClient, DeadLetter, GroupInfo

ORIGINS_MAX: Final = 10_000
_SUBJECT: Final = "which other groups get the records"


@dataclass(slots=True)
class OtherGroups:
    """The groups that get a resent record although it did not fail for them, by topic."""

    by_topic: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    unchecked: list[str] = field(default_factory=list)
    """The failed lookups, as in `Checks.unchecked`. If there are any, groups may be missing."""


async def find_other_groups(
    client: AsyncClient, selection: Selection, offsets: Sequence[int]
) -> OtherGroups:
    """Return the other groups of the letters at `offsets`, or else of the selected letters.

    Raises only the errors of listing a selection, without which it cannot be resent either.
    """
    checks = Checks(Effort.FULL)
    found = OtherGroups(unchecked=checks.unchecked)
    owners: dict[str, str | None] = {}  # by partition; None if its letters are of several groups
    if offsets:
        letters = _letters_at(client, selection.stream, offsets, checks)
    else:
        letters = _selected_letters(client, selection)
    async for letter in letters:
        origin = stored_name(letter.origin)
        if owners.setdefault(origin, letter.group) != letter.group:
            owners[origin] = None
        if len(owners) > ORIGINS_MAX:
            reason = f"the letters come from more than {ORIGINS_MAX:,} streams"
            checks.unchecked.append(f"{_SUBJECT}: {reason}")
            break

    async def add_readers(origin: str) -> None:
        await checks.run(_SUBJECT, _add_readers(client, origin, owners[origin], found))

    # The failure of one lookup does not end the others, but all of them share one time limit.
    await checks.run(_SUBJECT, map_concurrently(add_readers, filter(STREAM_NAME.fullmatch, owners)))
    return found


async def _selected_letters(client: AsyncClient, selection: Selection) -> AsyncIterator[DeadLetter]:
    async for page in dead_letter_pages(client, selection, PAGE_LETTERS):
        for letter in page.letters:
            yield letter


async def _letters_at(
    client: AsyncClient, stream: str, offsets: Sequence[int], checks: Checks
) -> AsyncIterator[DeadLetter]:
    """Yield the letters at `offsets` that a resend would append, until a lookup fails."""

    async def look_up(offset: int) -> list[DeadLetter]:
        try:
            return await client.dead_letters(stream, state="all", offset=offset, until=offset + 1)
        except UnknownStream:  # the resend reports it
            return []

    for offset in offsets:
        letters = await checks.run(_SUBJECT, look_up(offset))
        if letters is None:
            return
        for letter in letters:
            if letter.receipt is None:
                yield letter


async def _add_readers(
    client: AsyncClient, origin: str, owner: str | None, found: OtherGroups
) -> None:
    for group in await client.groups(stream=public_name(origin)):
        if group.name != owner and await _is_receiver(client, group):
            found.by_topic[topic_of(origin)].add(group.name)


async def _is_receiver(client: AsyncClient, group: GroupInfo) -> bool:
    """Return whether a group that is listed for a partition processes its new records."""
    for position in group.streams:
        if position.offset is not None or position.lease:
            return not is_history_note(await commit_metadata(client, group.name, position.stream))
    return bool(group.members)
