"""The streams that match a pattern, ordered by their newest append.

A read of the global order thus finds the streams with records after its cursor without visiting the
others. Only the first use of a pattern visits all streams; later uses visit those that changed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from typing import Final

from ...state.machine import StateMachine
from ...state.stream import Stream

SELECTIONS_MAX: Final = 2_048
MEMBERS_MAX: Final = 500_000
"""Maximum number of streams in all cached selections together."""
CHARS_MAX: Final = 2_000_000
"""Maximum length of the patterns of all cached selections together."""


class Selection:
    """The streams whose names satisfy a predicate. Valid until the next entry is applied."""

    def __init__(self, machine: StateMachine, match: Callable[[str], bool], chars: int) -> None:
        self.chars = chars
        self.version = 0
        """The version of `Selections` that this reflects."""
        self._machine = machine
        self._match = match
        self._streams: dict[str, Stream] = {}
        self._appended: OrderedDict[Stream, int] = OrderedDict()
        """Raft index of each stream's newest append, even if it is trimmed; ascending."""

    def __len__(self) -> int:
        return len(self._streams)

    @property
    def appended_index(self) -> int:
        """Raft index of the newest append to any of the streams, even if it is trimmed."""
        return next(reversed(self._appended.values()), 0)

    @property
    def last_index(self) -> int:
        """An upper bound on the Raft index of any retained record."""
        last = 0
        for stream, index in reversed(self._appended.items()):
            if index <= last:
                break
            last = max(last, stream.segments.last_index)
        return last

    def appended_after(self, after: int) -> list[Stream]:
        """Return the streams that have had an append after the Raft entry `after`."""
        found = []
        for stream, index in reversed(self._appended.items()):
            if index <= after:
                break
            found.append(stream)
        return found

    def update(self, names: Iterable[str]) -> None:
        """Look at these names again: their streams may be new, deleted, or appended to."""
        streams, trims = self._machine.streams, self._machine.removals.trims
        appended = []
        for name in names:
            stream, known = streams.get(name), self._streams.get(name)
            if known is not None and known is not stream:
                del self._streams[name]
                self._appended.pop(known, None)
            if stream is None or (known is None and not self._match(name)):
                continue
            self._streams[name] = stream
            trim = trims.get(stream.id)
            index = max(stream.segments.last_index, trim.through if trim else 0)
            if index > self._appended.get(stream, 0):
                appended.append((index, stream.id, stream))
        for index, _, stream in sorted(appended):
            self._appended[stream] = index
            self._appended.move_to_end(stream)


class Selections:
    """An LRU cache of selections, and the names that changed since each was last used."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._selections: OrderedDict[Hashable, Selection] = OrderedDict()
        self._members = self._chars = 0
        self._version = 0
        self._changed: OrderedDict[str, int] = OrderedDict()
        """The version in which each name last changed; ascending."""

    def get(self, key: Hashable, match: Callable[[str], bool], chars: int = 0) -> Selection:
        """Return the current selection of the predicate `match`, which `key` identifies.

        `chars` is the length of its patterns, which the cache keeps too.
        """
        self.record_changes()
        selection = self._selections.get(key)
        if selection is None:
            selection = self._selections[key] = Selection(self._machine, match, chars)
            self._chars += chars
            names: Iterable[str] = self._machine.streams
        else:
            self._selections.move_to_end(key)
            if selection.version == self._version:
                return selection
            names = self._changed_after(selection.version)
        self._members -= len(selection)
        selection.update(names)
        selection.version = self._version
        self._members += len(selection)
        while len(self._selections) > (
            1 if self._members > MEMBERS_MAX or self._chars > CHARS_MAX else SELECTIONS_MAX
        ):
            oldest = self._selections.popitem(last=False)[1]
            self._members -= len(oldest)
            self._chars -= oldest.chars
        return selection

    def record_changes(self) -> None:
        """Record the names in `StateMachine.changed`; call it before that is cleared."""
        machine, changed = self._machine, self._changed
        if not (self._selections and machine.changed):
            return
        self._version += 1
        for name in machine.changed:
            changed[name] = self._version
            changed.move_to_end(name)
        if len(changed) > 2 * len(machine.streams) + 1_000:  # most are names of deleted streams
            changed.clear()
            self._selections.clear()
            self._members = self._chars = 0

    def _changed_after(self, version: int) -> list[str]:
        names = []
        for name, changed_in in reversed(self._changed.items()):
            if changed_in <= version:
                break
            names.append(name)
        return names
