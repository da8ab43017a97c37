"""A table's records, and the changes that its listeners have not taken yet."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple
from weakref import WeakSet

from .record import Record


class Change(NamedTuple):
    """The change of one key of a table."""

    key: bytes
    old: Record | None
    """The key's previous record; None if the key is new."""
    new: Record | None
    """The key's record now; None if the key is gone."""


class Listener:
    """The keys that have changed for one listener, each once, however often it was written."""

    def __init__(self) -> None:
        self.known: dict[bytes, Record | None] = {}
        """The record that the listener knows of each key, in the order of their last changes."""

    def note(self, changes: Iterable[Change]) -> None:
        for key, old, new in changes:
            known = self.known.pop(key, old)
            if not _is_same(known, new):
                self.known[key] = known


class Contents:
    """The newest record of each key. The client's loop changes it, and any thread may read it.

    Each change becomes visible in one step, so readers need no lock.
    """

    def __init__(self) -> None:
        self.records: dict[bytes, Record] = {}
        """Records by key. During a change it also has tombstones, which readers must skip."""
        self.count = 0
        self._listeners: WeakSet[Listener] = WeakSet()

    def live_records(self) -> list[Record]:
        return [record for record in [*self.records.values()] if record.value is not None]

    def apply(self, newest: Mapping[bytes, Record]) -> None:
        """Take some keys' newest records, which may be tombstones."""
        records = self.records
        for listener in self._listeners:
            listener.note(
                Change(key, records.get(key), None if record.value is None else record)
                for key, record in newest.items()
            )
        deleted = [key for key, record in newest.items() if record.value is None]
        count = len(records) + sum(key not in records for key in newest) - len(deleted)
        # No call between these statements, so no other thread runs there.
        records |= newest
        self.count = count
        for key in deleted:
            del records[key]

    def replace(self, records: dict[bytes, Record]) -> None:
        """Take `records`, which have no tombstones, as the whole contents."""
        former = self.records
        for listener in self._listeners:
            listener.note(Change(key, former[key], None) for key in former if key not in records)
            listener.note(Change(key, former.get(key), new) for key, new in records.items())
        self.records, self.count = records, len(records)

    def new_listener(self) -> Listener:
        """Return a listener that gets all changes from now on, for as long as it is referenced."""
        self._listeners.add(listener := Listener())
        return listener

    def take_changes(self, listener: Listener) -> list[Change]:
        known, listener.known = listener.known, {}
        return [Change(key, old, self.records.get(key)) for key, old in known.items()]


def _is_same(one: Record | None, other: Record | None) -> bool:
    """Compare two records of a key, without the fields that a restore or growth changes."""
    if one is None or other is None:
        return one is other
    return (
        one.offset == other.offset
        and one.timestamp == other.timestamp
        and one.value == other.value
        and one.header_list == other.header_list
    )
