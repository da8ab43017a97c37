"""Sending of the journal. Each unit has a cursor, so that units can be added and removed."""

from __future__ import annotations

import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from cute_logger.client.sync_client import Client

from .boots import BOOTS_MAX, ActiveFiles, Boots
from .entries import Source
from .files import FileChanged
from .journal import (
    Journal,
    JournalEntry,
    JournalError,
    JournalReader,
    boot_of,
    is_later,
    time_of,
    uptime_of,
)
from .positions import CHANGES_MAX, Position, Positions
from .sender import CHECK_S, ResumingSender

UNITS_MAX: Final = CHANGES_MAX
_ALL: Final = ""
"""The name of the whole journal among units."""
_PAUSE_S: Final = 1.0
_COMPLETE_UNIT: Final = re.compile(
    r"[*?\[/]|\.(?:service|socket|target|device|(?:auto)?mount|swap|timer|path|slice|scope)$"
)


class JournalSender(ResumingSender):
    """A sender of the entries of some units, or of all."""

    def __init__(
        self,
        log: Client,
        stream: str,
        source: Source,
        units: Sequence[str],
        folder: str | None,
        *,
        create: bool,
        follow: bool,
        warn: Callable[[str], None],
    ) -> None:
        super().__init__(log, stream, source, create=create, follow=follow, warn=warn)
        names = {each if _COMPLETE_UNIT.search(each) else f"{each}.service" for each in units}
        self._units = sorted(names) or [_ALL]
        self._folder = os.fsencode(os.path.realpath(folder)) if folder else b""
        self._journal = Journal(folder, self._warn_once)
        self._outdated: set[str] = set()
        """Cursors from a journal that no longer exists."""
        self._files = ActiveFiles(os.fsdecode(self._folder))
        self._current: dict[str, Position] = {}
        """This round's position by unit. A new one is saved with its first entry."""

    def run(self) -> None:
        """Send the new entries, or follow the journal forever. Raises CuteError, JournalError."""
        self._retry(self._try_round)
        while self._follows:
            time.sleep(_PAUSE_S)
            try:
                self._retry(self._try_round)
            except JournalError as error:  # as when a file is vacuumed while it is read
                self._warn_once(str(error))

    def _try_round(self, is_fresh: bool) -> None:
        if is_due := not is_fresh and time.monotonic() >= self._checked_at + CHECK_S:
            self._checked_at, is_fresh = time.monotonic(), self._positions.is_replaced()
        if is_fresh:
            self._positions = Positions(
                self._log, self._open_stream(), self._source.host, ":journal"
            )
            for position in self._positions.stale:
                self._positions.forget(position)
                self._commit()
        self._current = self._unit_positions()
        for cursor in {each.cursor for each in self._current.values() if is_fresh and each.cursor}:
            if self._warn_if_lost(cursor) and self._journal.is_newer_than(cursor):
                self._outdated.add(cursor)
        listed = self._journal.boots() if self._folder else []
        try:
            if listed:
                self._assign(listed, checks_hosts=is_fresh or is_due)
                self._send_boots(listed if is_fresh or is_due else self._active(listed), is_fresh)
            self._send_shared(set(listed))
        except JournalError:
            self._commit()
            raise
        self._commit()

    def _unit_positions(self) -> dict[str, Position]:
        """Return the position by unit. A new unit continues where the whole journal has ended."""
        known = {
            os.fsdecode(each.name): each
            for each in self._positions.by_id.values()
            if each.path == self._folder
        }
        whole = known.get(_ALL) or Position(name=b"", since=0)
        return {
            unit: known.get(unit)
            or Position(
                name=os.fsencode(unit),
                since=time.time(),
                path=self._folder,
                cursor=whole.cursor,
                boots=whole.boots,
            )
            for unit in self._units
        }

    def _warn_if_lost(self, cursor: str) -> bool:
        if is_lost := not self._journal.has(cursor):
            self._warn_once(
                "the journal no longer has the last entry that was sent: later ones may be lost"
            )
        return is_lost

    def _assign(self, listed: list[str], *, checks_hosts: bool) -> None:
        """Enter the boots in the positions. Those of a single host share one cursor.

        With `checks_hosts`, hosts are counted even without a new boot: a clone may be renamed.
        """
        has_one_host, last_of = cache(self._journal.has_one_host), cache(self._journal.last_of)
        limit = BOOTS_MAX // len(self._units)
        for unit, position in self._current.items():
            known, cursor = position.boots or Boots(), self._start(position.cursor)
            boots = known.with_listed(dict.fromkeys(listed), limit)
            is_unchanged = boots == known and boots.is_complete and not checks_hosts
            if not known.own and (is_unchanged or has_one_host()):
                boots = boots.shared()
            else:
                boots = boots.separated(partial(last_of, until=cursor) if cursor else lambda _: "")
            if boots.own and not boots.is_complete:
                self._warn_once(
                    f"the folder has more than {limit} boots, so entries that arrive late may be"
                    " lost: remove old files, split the folder, or name fewer units"
                )
            self._current[unit] = replace(position, boots=boots)
            if position.id in self._positions.by_id:
                self._positions.put(self._current[unit])

    def _active(self, listed: list[str]) -> list[str]:
        """Return the boots whose files are being written. Reading each one takes a process."""
        if not any(_own_cursors(each) for each in self._current.values()):
            return []
        try:
            return self._journal.boots(files) if (files := self._files.poll()) else []
        except JournalError:  # a file is unreadable, or was just renamed
            return listed

    def _send_boots(self, boots: list[str], is_fresh: bool) -> None:
        """Send the entries of the boots that have their own cursors, the oldest boot first."""
        units: dict[tuple[str, str], list[str]] = defaultdict(list)
        for unit, position in self._current.items():
            own = _own_cursors(position)
            for boot in filter(own.__contains__, boots):
                units[boot, own[boot]].append(unit)
        starts = {key: time_of(key[1] or self._journal.first_of(key[0])) for key in units}
        for boot, cursor in sorted(units, key=starts.__getitem__):
            reader, group = JournalReader(self._batch, self._source), units[boot, cursor]
            with closing(self._journal.entries([*filter(None, group)], cursor, boot)) as entries:
                for number, reached in enumerate(reader.convert(entries, may_wait=self._follows)):
                    self._advance(group, reached, boot)  # first: a JournalError commits the batch
                    if is_fresh and cursor and not number:  # a finished boot may be vacuumed
                        self._warn_if_lost(cursor)

    def _send_shared(self, listed: set[str]) -> None:
        """Send all other entries. Units with equal cursors are read together."""
        units: dict[object, list[str]] = defaultdict(list)
        for unit, position in self._current.items():
            units[position.cursor, frozenset(_own_cursors(position))].append(unit)
        for group in units.values():
            positions, names = [self._current[each] for each in group], [*filter(None, group)]
            reader, cursor = JournalReader(self._batch, self._source), positions[0].cursor
            rest = _SharedEntries([*map(_own_cursors, positions)], partial(self._check, listed))
            reached = ""
            with closing(self._journal.entries(names, self._start(cursor))) as entries:
                for reached in reader.convert(rest.select(entries), may_wait=self._follows):
                    self._advance(group, reached)
            if reached == rest.selected and rest.latest != reached:
                self._advance(group, rest.latest)
            if names and not (self._start(cursor) or reached or rest.has_skipped):
                self._warn_once(f"the journal has no entries of {', '.join(names)} so far")

    def _check(self, listed: set[str], boot: str) -> None:
        """Raise FileChanged if a boot has appeared since the listing, and so has no cursor yet."""
        if self._folder and boot not in listed:
            if boot in self._journal.boots():
                raise FileChanged
            listed.add(boot)  # its entries lack the field, and cannot be selected

    def _start(self, cursor: str) -> str:
        return "" if cursor in self._outdated else cursor

    def _advance(self, units: list[str], cursor: str, boot: str = "") -> None:
        """Move the shared cursor of some units, or that of a boot; commit if the batch is full."""
        for unit in units:
            position = self._current[unit]
            if boot and position.boots:
                position = replace(position, boots=position.boots.with_cursor(boot, cursor))
            else:
                position = replace(position, cursor=cursor)
            self._current[unit] = position
            self._positions.put(position)
        if self._batch.is_full or not boot:
            self._commit()


class _SharedEntries:
    """A filter that leaves out the entries of boots with their own cursors.

    The shared cursor moves past those too, once they are stored.
    """

    def __init__(self, own: list[dict[str, str]], check: Callable[[str], None]) -> None:
        """`own` has the cursors of each unit, and `check` gets the boot of each other entry."""
        self._stored_us = {boot: max(uptime_of(each[boot]) for each in own) for boot in own[0]}
        self._check = check
        self.selected = ""
        """The last entry that was yielded."""
        self.latest = ""
        """The entry at which the next read starts, once all selected ones are stored."""
        self.has_skipped = False

    def select(self, entries: Iterable[JournalEntry]) -> Iterator[JournalEntry]:
        is_stored = True
        for entry in entries:
            if (stored_us := self._stored_us.get(boot := boot_of(entry.cursor))) is None:
                self._check(boot)
                self.selected = entry.cursor
                self._pass(entry.cursor)
                yield entry
                continue
            self.has_skipped = True
            if is_stored := is_stored and uptime_of(entry.cursor) <= stored_us:
                self._pass(entry.cursor)

    def _pass(self, cursor: str) -> None:
        if is_later(cursor, self.latest):
            self.latest = cursor


def _own_cursors(position: Position) -> dict[str, str]:
    return position.boots.own if position.boots else {}
