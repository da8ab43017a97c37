"""Changes to a group's metadata that have yet to be written to the log."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from cute_logger.replication.model.group_metadata import GroupMetadata, MemberRow


class PendingMetadata:
    """A group's latest metadata. Changes made during a write are batched into the next one."""

    def __init__(self, saved: GroupMetadata | None, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._head = saved or GroupMetadata()
        """The group's metadata; its members are superseded by `rows`."""
        self.rows = dict(self._head.members)
        self._saved = saved
        """The metadata last written; None if there is none, or a write's outcome is unknown."""
        self.displaced: set[str] = set()
        """Ids for the next `PutGroup.displaced`."""
        self._changes = self._saved_changes = 0
        self._saving = asyncio.Lock()

    @property
    def generation(self) -> int:
        return self._head.generation

    @property
    def is_saved(self) -> bool:
        return self._saved_changes == self._changes

    def put(self, metadata: GroupMetadata) -> None:
        """Record the result of a rebalance."""
        self._head, self.rows = metadata, dict(metadata.members)
        self._mark_changed()

    def set_group_fields(self, metadata: GroupMetadata) -> None:
        """Record everything but the members."""
        self._head = metadata
        self._mark_changed()

    def update(self, row: MemberRow) -> None:
        """Add or replace a member."""
        self.rows[row.id] = row
        self._mark_changed()

    def remove(self, member_id: str, *, is_stable: bool = False) -> None:
        """Remove a member, which requires a rebalance unless `is_stable`."""
        if self.rows.pop(member_id, None) is not None:
            self._head = replace(self._head, is_stable=is_stable)
            self._mark_changed()

    def replace_static(self, member_id: str, row: MemberRow, *, keeps_generation: bool) -> None:
        """Replace a static member with its restarted instance."""
        former = self.rows.pop(member_id, None)
        if former is None:
            return
        # If a rebalance follows, the other members have not agreed on its new protocols yet.
        self.rows[row.id] = row if keeps_generation else replace(former, id=row.id)
        head = self._head
        leader = row.id if head.leader == member_id else head.leader
        self._head = replace(head, leader=leader, is_stable=head.is_stable and keeps_generation)
        self._mark_changed()

    def _mark_changed(self) -> None:
        self._changes += 1
        self._on_change()

    async def save(
        self,
        write: Callable[[GroupMetadata, GroupMetadata | None, tuple[str, ...]], Awaitable[None]],
    ) -> None:
        """Write any unsaved changes by calling `write(new, old, displaced)`, and wait for that."""
        wanted = self._changes
        if self.is_saved:
            return
        async with self._saving:
            if self._saved_changes >= wanted:
                return
            changes, metadata = self._changes, replace(self._head, members=dict(self.rows))
            before, self._saved = self._saved, None
            displaced = tuple(sorted(self.displaced))
            await write(metadata, before, displaced)
            self.displaced.difference_update(displaced)
            self._saved, self._saved_changes = metadata, changes
