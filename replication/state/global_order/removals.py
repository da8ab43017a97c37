"""Trims and deletions, recorded so that readers of the global order learn what they missed.

A reader of one stream detects a trim from its offsets. A reader of many has only a Raft index, and
would see no trace of a deleted stream. Recorded from feature level 6 on; changed only in apply.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from itertools import takewhile
from typing import Final, TypeAlias

import msgspec

from cute_logger.storage.numbers import Number

from ....common.partitions import topic_of
from ...model.patterns import Patterns
from ..stream import Stream

DELETIONS_MAX: Final = 10_000
"""Maximum number of deleted streams that are remembered by name."""
FAMILIES_MAX: Final = 1_000
"""Maximum number of summaries of older deletions; each is for names with the same first word."""
_FIRST_WORD: Final = re.compile(r"_?[A-Za-z]*")


class Removal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records that were removed from a stream."""

    name: str
    stream_id: Number
    through: Number
    """Raft index of the last removed record; for a trim, of the last record in that segment."""
    at: Number
    """Raft index of the entry that removed the records."""
    since: Number = 0
    """Raft index of the stream's first append (`Stream.first_index`)."""
    deleted_at: Number = 0
    """Raft index of the stream's deletion; 0 while it exists.

    It is later than `at` if trims had already emptied the stream.
    """
    trimmed_until: Number | None = None
    """Time after the timestamps of the records that were trimmed on request, in ms.

    It is 0 once retention has removed records, as it would have removed the earlier ones too. It is
    None if unknown, as below feature level 10.
    """


_Rows: TypeAlias = tuple[list[Removal], list[Removal], Removal | None]
"""Trims, deletions, and the summary of evicted deletions."""


class RemovalRows(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """All removals, as stored in a checkpoint."""

    rows: _Rows
    families: list[Removal] = []
    """The values of `Removals._families`. From feature level 7 on."""


class Removals:
    def __init__(self) -> None:
        self.trims: dict[int, Removal] = {}
        """The newest trim of each stream that exists, by stream id."""
        self._deletions: deque[Removal] = deque()
        self.forgotten: Removal | None = None
        """Deletions evicted from the table and not in `_families`, as one unnamed removal."""
        self._families: dict[str, Removal] = {}
        """Evicted deletions, merged by their first word and named by their common prefix.

        So the deletion of many streams `chat-…` causes no gap for a reader of `orders-*`.
        """

    def record_trim(
        self, stream: Stream, before: int, index: int, trimmed_until: int | None = None
    ) -> None:
        """Record that the Raft entry at `index` is about to trim the stream to offset `before`."""
        row = stream.segments.row_at(before - 1)
        through = stream.segments.last_index if row is None else row.last_index
        if trimmed_until and (earlier := self.trims.get(stream.id)) is not None:
            trimmed_until = max(trimmed_until, earlier.trimmed_until or 0)
        self.trims[stream.id] = Removal(
            stream.name, stream.id, through, index, stream.first_index, trimmed_until=trimmed_until
        )

    def record_restore(self, stream: Stream, index: int, trimmed_until: int) -> None:
        """Record the time of a restored stream's earlier trims. No reader has missed a record."""
        self.trims[stream.id] = Removal(
            stream.name, stream.id, 0, index, stream.first_index, trimmed_until=trimmed_until
        )

    def record_deletion(self, stream: Stream, index: int, *, by_prefix: bool = False) -> None:
        """Record that the Raft entry at `index` deletes the stream."""
        if stream.log_start_offset < stream.next_offset:
            self.record_trim(stream, stream.next_offset, index)
        lost = self.trims.pop(stream.id, None)
        if lost is None:
            return
        self._deletions.append(msgspec.structs.replace(lost, deleted_at=index))
        if len(self._deletions) > DELETIONS_MAX:
            oldest = self._deletions.popleft()
            if not (by_prefix and self._add_to_family(oldest)):
                through = max(oldest.through, self.forgotten.through if self.forgotten else 0)
                self.forgotten = Removal("", 0, through, oldest.deleted_at)

    def _add_to_family(self, removal: Removal) -> bool:
        """Merge an evicted deletion into its family; return False if there is no room for that."""
        name = topic_of(removal.name)
        known = self._families.get(_first_word(name))
        if known is None and len(self._families) >= FAMILIES_MAX:
            return False
        known = known or removal
        self._families[_first_word(name)] = Removal(
            _common_prefix(known.name, name),
            0,
            max(known.through, removal.through),
            max(known.at, removal.at),
            min(known.since, removal.since),
        )
        return True

    def summarize_evicted(self, patterns: Patterns, after: int, until: int) -> Removal | None:
        """Summarize the evicted deletions that may concern a reader of `(after, until]`."""
        found = [
            each
            for each in self._families.values()
            if each.through > after and each.since <= until and patterns.may_match(each.name)
        ]
        if self.forgotten is not None and self.forgotten.through > after:
            found.append(self.forgotten)
        if not found:
            return None
        return Removal("", 0, max(each.through for each in found), max(each.at for each in found))

    def deletions_after(self, index: int) -> Iterator[Removal]:
        """Yield the deletions of streams with records after entry `index`, newest first."""
        since = takewhile(lambda each: each.deleted_at > index, reversed(self._deletions))
        return (each for each in since if each.through > index)

    def dump(self) -> RemovalRows | None:
        """Return the checkpoint section; None if it is empty."""
        if not (self.trims or self._deletions):
            return None
        rows = [*self.trims.values()], [*self._deletions], self.forgotten
        return RemovalRows(rows, [*self._families.values()])

    def load(self, section: RemovalRows) -> None:
        trims, deletions, self.forgotten = section.rows
        self.trims = {each.stream_id: each for each in trims}
        self._deletions = deque(deletions)
        self._families = {_first_word(each.name): each for each in section.families}


def _common_prefix(one: str, other: str) -> str:
    while not other.startswith(one):
        one = one[:-1]
    return one


def _first_word(name: str) -> str:
    found = _FIRST_WORD.match(name)
    return found[0] if found else ""
