"""A group's roster on its way into the log."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from cute_logger.replication.model.rosters import MemberRow, Roster


class Draft:
    """The roster that the log is to have. Changes that come during a write share the next one."""

    def __init__(self, saved: Roster | None, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._head = saved or Roster()
        """The roster's fields other than its members."""
        self.rows = dict(self._head.members)
        self._saved = saved
        """The roster that the log has last; None if it has none, or a write's fate is unknown."""
        self._changes = self._saved_changes = 0
        self._saving = asyncio.Lock()

    @property
    def generation(self) -> int:
        return self._head.generation

    @property
    def is_saved(self) -> bool:
        return self._saved_changes == self._changes

    def put(self, roster: Roster) -> None:
        """Take the result of a rebalance."""
        self._head, self.rows = roster, dict(roster.members)
        self._changed()

    def remove(self, member_id: str) -> None:
        """Remove a member, which makes a rebalance due."""
        if self.rows.pop(member_id, None) is not None:
            self._head = replace(self._head, is_stable=False)
            self._changed()

    def succeed(self, member_id: str, row: MemberRow, *, goes_on: bool) -> None:
        """Put a restarted static member in its predecessor's place."""
        former = self.rows.pop(member_id, None)
        if former is None:
            return
        # Unless it goes on, its new protocols are not agreed with the others in the roster.
        self.rows[row.id] = row if goes_on else replace(former, id=row.id)
        head = self._head
        leader = row.id if head.leader == member_id else head.leader
        self._head = replace(head, leader=leader, is_stable=head.is_stable and goes_on)
        self._changed()

    def _changed(self) -> None:
        self._changes += 1
        self._on_change()

    async def save(self, write: Callable[[Roster, Roster | None], Awaitable[None]]) -> None:
        """Return once all changes are applied; `write` gets the new and the old roster."""
        wanted = self._changes
        if self.is_saved:
            return
        async with self._saving:
            if self._saved_changes >= wanted:
                return
            changes, roster = self._changes, replace(self._head, members=dict(self.rows))
            before, self._saved = self._saved, None
            await write(roster, before)
            self._saved, self._saved_changes = roster, changes
