"""The check that a location is the one that earlier runs wrote to.

A partition's own note in the group reveals an unmounted or outdated location only if that lacks one
of its commits. For a new or quiet partition, the group's other partitions have to tell.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

import xxhash

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import Forbidden, LeaseLost, UnknownStream
from cute_logger.client.models.groups import GroupPosition, Lease
from cute_logger.common.partitions import is_global_order, public_name, split_partition, stored_name

from ..backup.location import BackupLocation, read_ahead
from .catalog import Catalog, HistoryError

OTHERS_MAX = 8
"""Number of partitions outside a run's pattern that it checks: those that were copied last."""


def group_name(location: BackupLocation) -> str:
    """Return a location's own group, so that a trim for one keeps what another still needs."""
    return f"history-{xxhash.xxh32_hexdigest(location.url.encode())}"


class Note(NamedTuple):
    """The metadata of the group's position in a partition; see `Source.record_progress`."""

    number: int
    tokens: list[str]
    """The location's `group_name`, and the tokens of recent commits."""

    @classmethod
    def of(cls, lease: Lease) -> Note:
        is_ours = lease.metadata.startswith(f"{lease.offset} ")  # else the group was moved
        _, number, *tokens = (lease.metadata if is_ours else "0 0").split()
        return cls(int(number), tokens)


class Continuity:
    """One run's comparison of the location with the group's `positions` from before the run."""

    def __init__(
        self,
        client: AsyncClient,
        location: BackupLocation,
        group: str,
        positions: Sequence[GroupPosition],
        selected: Collection[str],
    ) -> None:
        self._client, self._location, self._group = client, location, group
        copied = [each for each in positions if each.offset and not is_global_order(each.stream)]
        copied.sort(key=lambda each: -(each.committed_at or 0))
        self._own = [each for each in copied if stored_name(each.stream) in selected]
        others = [each for each in copied if stored_name(each.stream) not in selected]
        self._others = others[:OTHERS_MAX]
        self.has_progress = bool(copied)
        """False for the first run, and for the first after the group was removed."""
        self._is_compared = False
        self._error: HistoryError | None = None
        self._seen: GroupPosition | None = None
        """A partition that the location had at the comparison."""

    async def check(self) -> None:
        """Raise HistoryError if the location is empty or older than the group says."""
        if not self._is_compared:
            self._error, self._is_compared = await self._compare(), True
        elif self._seen and not (await asyncio.to_thread(self._stored, self._seen))[0]:
            self._error = self._catalog(self._seen).lacks_commit(1, self._group)
        if self._error is not None:
            raise self._error.with_traceback(None)

    async def _compare(self) -> HistoryError | None:
        positions = self._own + self._others
        stored = await asyncio.to_thread(list, read_ahead(self._stored, positions, lambda _: 0))
        for position, (number, end) in zip(positions, stored, strict=True):
            self._seen = position if number else self._seen
            if end >= (position.offset or 0):
                continue
            note = await self._note(position)  # compaction or a user can move the offset too
            # Runs with other patterns may use the same group for another location.
            is_here = group_name(self._location) in (self._group, *note.tokens) and not self._own
            # The note is newer than `number`, which a concurrent run may have raised since.
            is_behind = note.number > (await asyncio.to_thread(self._stored, position))[0]
            if is_behind and (number or is_here or position not in self._others):
                return self._catalog(position).lacks_commit(note.number, self._group)
        return None

    def _catalog(self, position: GroupPosition) -> Catalog:
        return Catalog(self._location, *split_partition(position.stream))

    def _stored(self, position: GroupPosition) -> tuple[int, int]:
        """Return the number and end of the newest commit that the location knows of. Blocks.

        The marker is enough: damage to one partition's files need not stop the others.
        """
        catalog = self._catalog(position)
        marker, offset = catalog.marker(), position.offset or 0
        try:
            head = catalog.head() if marker.end < offset else None
        except HistoryError:
            return max(1, marker.number), offset
        newest = head if head and head.number > marker.number else marker
        return newest.number, newest.end

    async def _note(self, position: GroupPosition) -> Note:
        note = Note(1, [])  # the least that an offset above 0 suggests
        with suppress(Forbidden, LeaseLost, UnknownStream):
            lease = await self._client.lease(
                self._group, public_name(position.stream), ttl_ms=1, on_gap="skip"
            )
            note = Note.of(lease)
            await self._client.release_lease(lease)
        return note
