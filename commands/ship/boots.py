"""The boots in a folder of journal files, which may belong to several hosts.

Entries have a fixed order only within a boot. `journalctl` merges boots by their clocks, so one
cursor for the folder passes over entries that arrive late.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from glob import escape, glob
from typing import Final

import msgspec

BOOTS_MAX: Final = 2000
"""Cursors of boots, for all units together. Each takes about 170 bytes of a transaction."""
_ABSENT_MIN: Final = 100
"""Boots that are remembered although their files are gone, since those may return."""


class Boots(msgspec.Struct, frozen=True):
    """The boots that a position knows."""

    cursors: dict[str, str | None] = {}
    """The last stored entry by boot id. None means that the position's shared cursor applies."""
    is_complete: bool = False
    """True if no entry of any other boot has been stored."""

    @property
    def own(self) -> dict[str, str]:
        """The cursors of the boots that have their own."""
        return {boot: cursor for boot, cursor in self.cursors.items() if cursor is not None}

    def with_listed(self, listed: Collection[str], limit: int) -> Boots:
        """Return the table with the boots that the folder has now, as far as `limit` allows.

        A new boot starts at its first entry, unless the shared cursor may have passed over it.
        """
        present = [each for each in self.cursors if each in listed]
        new = [each for each in listed if each not in self.cursors]
        added = new[: max(0, limit - len(present))]
        absent = [each for each in reversed(self.cursors) if each not in listed]
        room = min(max(_ABSENT_MIN, len(present)), max(0, limit - len(present) - len(added)))
        forgotten = set(absent[room:])
        cursors = {boot: cursor for boot, cursor in self.cursors.items() if boot not in forgotten}
        cursors |= dict.fromkeys(added, "" if self.is_complete else None)
        return Boots(cursors, len(added) == len(new))

    def shared(self) -> Boots:
        """Return the table with all boots under the shared cursor."""
        return Boots(dict.fromkeys(self.cursors), self.is_complete)

    def separated(self, last_stored: Callable[[str], str]) -> Boots:
        """Return the table with an own cursor for each boot; `last_stored` finds a missing one."""
        return Boots(
            {k: last_stored(k) if v is None else v for k, v in self.cursors.items()},
            self.is_complete,
        )

    def with_cursor(self, boot: str, cursor: str) -> Boots:
        return Boots(self.cursors | {boot: cursor}, self.is_complete)


class ActiveFiles:
    """A watcher of the journal files in a folder and its subfolders."""

    def __init__(self, folder: str) -> None:
        self._patterns = [f"{escape(folder)}/{each}*.journal*" for each in ("", "*/")]
        self._versions: dict[str, tuple[int, int]] = {}
        self._changed: set[str] = set()

    def poll(self) -> list[str]:
        """Return the files that have changed since the call before the last.

        That is one round more than it takes to read them: a last entry may wait for its traceback.
        """
        versions = {}
        for path in (each for pattern in self._patterns for each in glob(pattern)):
            with suppress(OSError):
                status = os.stat(path)
                versions[path] = status.st_ctime_ns, status.st_size
        changed = {path for path, each in versions.items() if self._versions.get(path) != each}
        active = changed | (self._changed & versions.keys())
        self._versions, self._changed = versions, changed
        return sorted(active)
