"""The check that the input of `cute import` has no key's older record after a newer one.

That happens if the input is newest first. It also happens if a key has records in several
partitions, and the input has one partition after another, as a dump from kcat has.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import click
import xxhash

from cute_logger.client.record import Record
from cute_logger.common.units import quote_short
from cute_logger.replication.model.partitions import COPY_RECIPE

from ..shared.changes import print_note

KEYS_MAX: Final = 100_000
"""Maximum number of keys whose last record is remembered."""
_RISK: Final = "old values can replace newer ones, and deleted keys can return"
_OVERRIDE: Final = "to append the lines in this order, add --ignore-order"


class KeysOutOfOrder(click.ClickException):
    """The input has a key's older record after a newer one."""


class _Place(NamedTuple):
    """The place of a record in its source. The partitions' names are hashed to bound their size."""

    partition: int
    offset: int | None
    raft_index: int | None
    timestamp: int | None
    target: int

    def precedes(self, other: _Place) -> bool:
        """Return whether this record is older: by Raft index if both have one, else by time."""
        if self.raft_index is not None and other.raft_index is not None:
            return self.raft_index < other.raft_index
        return self.has_earlier_time(other)

    def has_earlier_time(self, other: _Place) -> bool:
        return _is_less(self.timestamp, other.timestamp)

    def clearly_follows(self, other: _Place) -> bool:
        """Return whether the input shows that this record is newer, and its time agrees."""
        is_same_entry = self.raft_index is not None and self.raft_index == other.raft_index
        return (is_same_entry or other.precedes(self)) and not self.has_earlier_time(other)


class KeyOrderCheck:
    """A comparison of each record with its key's previous one.

    Keys beyond the first `KEYS_MAX` are compared as if they were one.
    """

    def __init__(self, *, is_by_key: bool) -> None:
        self._is_by_key = is_by_key
        self._places: dict[int | None, _Place] = {}
        """The place of each key's last record, by the key's hash; None is for all further keys."""
        self._last_offset: int | None = None
        self._has_ascended = False
        """True once a line's offset is above that of the line before."""
        self._has_warned = False

    def examine(
        self, record: Record, source: str | None, target: str, *, is_compacted: bool = False
    ) -> None:
        """Take the next record, which goes from the partition `source` to `target`.

        Raises KeysOutOfOrder.
        """
        self._has_ascended |= _is_less(self._last_offset, record.offset)
        self._last_offset = record.offset
        if record.key is None or (source is None and record.offset is None):
            return
        place = _Place(hash(source), record.offset, record.index, record.timestamp, hash(target))
        digest: int | None = xxhash.xxh3_64_intdigest(record.key)
        if digest not in self._places and len(self._places) >= KEYS_MAX:
            digest = None
        previous = self._places.get(digest, place)
        self._places[digest] = place
        if place.partition == previous.partition:
            self._check_offsets(record.key, place, previous, is_tracked=digest is not None)
        elif digest is not None:
            self._check_partitions(record.key, place, previous, is_compacted=is_compacted)
        elif self._is_by_key and place.precedes(previous):
            self._warn_once(
                "the input's partitions are not merged from oldest to newest, and only the first"
                f" {KEYS_MAX:,} keys are checked"
            )

    def _check_offsets(
        self, key: bytes, place: _Place, previous: _Place, *, is_tracked: bool
    ) -> None:
        if not _is_less(place.offset, previous.offset):
            return
        if self._has_ascended and previous.has_earlier_time(place):
            return  # the export of a later stream follows
        which = "for" if is_tracked else f"beyond the first {KEYS_MAX:,} keys, at"
        raise KeysOutOfOrder(
            f"expected each key's records from oldest to newest, got offset {place.offset} after"
            f" {previous.offset} {which} {_quoted(key)}. So {_RISK}. If the input is newest first,"
            f" reverse its lines, as with `tac`; {_OVERRIDE}"
        )

    def _check_partitions(
        self, key: bytes, place: _Place, previous: _Place, *, is_compacted: bool
    ) -> None:
        if place.precedes(previous):
            reason = (
                "expected each key's records from oldest to newest, got an older one of"
                f" {_quoted(key)} after a newer one from another partition"
            )
            if is_compacted or place.target == previous.target:
                raise KeysOutOfOrder(
                    f"{reason}. So {_RISK}. Import an export in commit order into an empty stream"
                    f" ({COPY_RECIPE}); {_OVERRIDE}"
                )
            self._warn_once(reason)  # each partition is still an exact copy
        elif self._is_by_key and not place.clearly_follows(previous):
            self._warn_once(
                f"the key {_quoted(key)} has records in several of the input's partitions, and"
                " their timestamps do not confirm their order"
            )

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            print_note(f"warning: {reason}. So {_RISK}: see {COPY_RECIPE}")


def _is_less(number: int | None, other: int | None) -> bool:
    return isinstance(number, int) and isinstance(other, int) and number < other


def _quoted(key: bytes) -> str:
    return quote_short(key.decode(errors="replace"))
