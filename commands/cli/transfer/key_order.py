"""The check that `cute import --by-key` does not put a key's older record after a newer one.

A key has records in several partitions once partitions were added. An export that prints one
partition after another loses their order, which matters as soon as they share a partition.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import click
import xxhash

from cute_logger.client import Record
from cute_logger.common.units import quote_short
from cute_logger.replication.model.partitions import COPY_RECIPE

from ..changes import print_note

KEYS_MAX: Final = 100_000
"""Maximum number of keys whose last record is remembered."""
_RISK: Final = "old values can replace newer ones, and deleted keys can return"
EXPORT_ADVICE: Final = f"import an export in commit order into an empty stream ({COPY_RECIPE})"
HISTORY_ADVICE: Final = (
    "history is read one partition after another. Import it without --by-key into a new topic TEMP"
    " with the source's number of partitions. Then merge those by time into an empty stream NEW:"
    " `cute read TEMP --json --consistency linearizable | cute import NEW --by-key`"
)


class KeysOutOfOrder(click.ClickException):
    """The input has a key's older record after a newer one."""


class _Place(NamedTuple):
    """The place of a record in its source. The partition's name is hashed to bound its size."""

    partition: int
    raft_index: int | None
    timestamp: int | None

    def precedes(self, other: _Place) -> bool:
        """Return whether this record is older: by Raft index if both have one, else by time."""
        if self.raft_index is not None and other.raft_index is not None:
            return self.raft_index < other.raft_index
        if self.timestamp is None or other.timestamp is None:
            return False
        return self.timestamp < other.timestamp

    def has_earlier_time(self, other: _Place) -> bool:
        return self._replace(raft_index=None).precedes(other)

    def clearly_follows(self, other: _Place) -> bool:
        """Return whether the input shows that this record is newer, and its time agrees."""
        is_same_entry = self.raft_index is not None and self.raft_index == other.raft_index
        return (is_same_entry or other.precedes(self)) and not self.has_earlier_time(other)


class KeyOrderCheck:
    """A comparison of each record with its key's previous one, if that is from another partition.

    Keys beyond the first `KEYS_MAX` are compared as if they were one, which only earns a warning.
    """

    def __init__(self, advice: str = EXPORT_ADVICE) -> None:
        """`advice` tells the user how to get the input in order."""
        self._advice = advice
        self._places: dict[int, _Place] = {}
        """The place of each key's last record, by the key's hash."""
        self._last_of_others: _Place | None = None
        self._has_warned = False

    def examine(self, record: Record, source: str | None) -> None:
        """Take the next record, from the partition `source`. Raises KeysOutOfOrder."""
        if record.key is None or source is None:
            return
        place = _Place(hash(source), record.index, record.timestamp)
        digest = xxhash.xxh3_64_intdigest(record.key)
        if digest not in self._places and len(self._places) >= KEYS_MAX:
            self._examine_other(place)
            return
        previous = self._places.get(digest, place)
        self._places[digest] = place
        if place.partition == previous.partition or place.clearly_follows(previous):
            return
        key = quote_short(record.key.decode(errors="replace"))
        if place.precedes(previous):
            raise KeysOutOfOrder(
                f"expected each key's records from oldest to newest, got an older one of {key}"
                f" after a newer one from another partition. With --by-key, {_RISK}. Earlier"
                f" lines may have been imported; {self._advice}"
            )
        self._warn_once(
            f"the key {key} has records in several of the input's partitions, and their timestamps"
            " do not confirm their order"
        )

    def _examine_other(self, place: _Place) -> None:
        previous = self._last_of_others or place
        self._last_of_others = place
        if place.partition != previous.partition and place.precedes(previous):
            self._warn_once(
                "the input's partitions are not merged from oldest to newest, and only the first"
                f" {KEYS_MAX:,} keys are checked"
            )

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            print_note(f"warning: {reason}. With --by-key, {_RISK}: see {COPY_RECIPE}")
