"""Sending of the journal. Each unit has a cursor, so that units can be added and removed."""

from __future__ import annotations

import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final

from msgspec.structs import replace

from cute_logger.client.sync_client import Client

from .entries import Source
from .journal import Journal, JournalError, JournalReader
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
        if not is_fresh and time.monotonic() >= self._checked_at + CHECK_S:
            self._checked_at, is_fresh = time.monotonic(), self._positions.is_replaced()
        if is_fresh:
            self._positions = Positions(
                self._log, self._open_stream(), self._source.host, ":journal"
            )
            for position in self._positions.stale:
                self._positions.forget(position)
                self._commit()
        for cursor, positions in self._by_cursor().items():
            if is_fresh and cursor and not self._journal.has(cursor):
                self._warn_once(
                    "the journal no longer has the last entry that was sent: later ones may be lost"
                )
                if self._journal.is_newer_than(cursor):
                    self._outdated.add(cursor)
            self._send(positions, "" if cursor in self._outdated else cursor)

    def _by_cursor(self) -> dict[str, list[Position]]:
        """Group the units' positions. A new unit continues where the whole journal has ended."""
        known = {
            os.fsdecode(each.name): each
            for each in self._positions.by_id.values()
            if each.path == self._folder
        }
        start = known[_ALL].cursor if _ALL in known else ""
        groups = defaultdict(list)
        for unit in self._units:
            new = Position(
                name=os.fsencode(unit), since=time.time(), path=self._folder, cursor=start
            )
            position = known.get(unit, new)
            groups[position.cursor].append(position)
        return groups

    def _send(self, positions: list[Position], cursor: str) -> None:
        units = [os.fsdecode(each.name) for each in positions if each.name]
        reader, is_empty = JournalReader(self._batch, self._source), not cursor
        with closing(self._journal.entries(units, cursor)) as entries:
            for reached in reader.convert(entries, may_wait=self._follows):
                for position in positions:
                    self._positions.put(replace(position, cursor=reached))
                self._commit()
                is_empty = False
        if units and is_empty:
            self._warn_once(f"the journal has no entries of {', '.join(units)} so far")
