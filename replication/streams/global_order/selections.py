"""The streams that match a pattern, ordered by their newest append.

A read of the global order thus finds the streams with records after its cursor without visiting the
others. Only the first use of a pattern visits all streams; later uses visit those that changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from heapq import heappop, heappush
from typing import Final

from ...runtime.steps import next_step
from ...state.machine import StateMachine
from ...state.stream import Stream

SELECTIONS_MAX: Final = 2_048
MEMBERS_MAX: Final = 500_000
"""Maximum number of streams in all cached selections together."""
CHARS_MAX: Final = 2_000_000
"""Maximum length of the patterns of all cached selections together."""
STEP_NAMES: Final = 1_000
"""Number of names that one step matches against a short pattern, or sorts."""
_STEP_WILDCARDS: Final = 20
"""Number of wildcards that cost about as much as the rest of a name's update."""
_ROUNDS_MAX: Final = 3
"""Most updates in steps for one reader; each covers the changes during the previous one."""

_ids = itertools.count(1)


class Selection:
    """The streams whose names satisfy a predicate. Valid until the next entry is applied."""

    def __init__(self, machine: StateMachine, match: Callable[[str], bool], text: str) -> None:
        self.id = next(_ids)
        """A number that no other selection of this process has."""
        self.chars = len(text)
        self.step_size = _step_size(text)
        self.version = 0
        """The version of `Selections` that this reflects; 0 until its first update has ended."""
        self.pending: Iterator[bool] | None = None
        """The remaining steps of an update in progress, which any reader may take."""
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

    def appended_after(self, after: int, count_max: int | None = None) -> list[Stream]:
        """Return the streams that have had an append after the Raft entry `after`."""
        found = []
        for stream, index in itertools.islice(reversed(self._appended.items()), count_max):
            if index <= after:
                break
            found.append(stream)
        return found

    def examine(self, name: str) -> tuple[int, int, Stream] | None:
        """Look at a name again: its stream may be new, deleted, or appended to.

        For a new append, return its Raft index, the stream's id, and the stream.
        """
        stream, known = self._machine.streams.get(name), self._streams.get(name)
        if known is not None and known is not stream:
            del self._streams[name]
            self._appended.pop(known, None)
        if stream is None or (known is None and not self._match(name)):
            return None
        self._streams[name] = stream
        trim = self._machine.removals.trims.get(stream.id)
        index = max(stream.segments.last_index, trim.through if trim else 0)
        return (index, stream.id, stream) if index > self._appended.get(stream, 0) else None

    def record_append(self, stream: Stream, index: int) -> None:
        """Record a stream's newest append; call it in the order of the Raft indexes."""
        if self._streams.get(stream.name) is stream:  # else `drop_deleted` has removed it
            self._appended[stream] = index
            self._appended.move_to_end(stream)

    def drop_deleted(self) -> None:
        """Forget the deleted streams now, instead of at the next update."""
        live = self._machine.streams
        for name in [name for name, each in self._streams.items() if live.get(name) is not each]:
            self._appended.pop(self._streams.pop(name), None)


class Selections:
    """An LRU cache of selections, and the names that changed since each was last used."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._selections: OrderedDict[Hashable, Selection] = OrderedDict()
        self._members = self._chars = 0
        self._version = 1
        """A counter that grows by one for each change of a name."""
        self._first_update = asyncio.Lock()
        """Lock for a new selection's steps: many at once would evict each other unfinished."""
        self._changed: OrderedDict[str, int] = OrderedDict()
        """The version in which each name last changed; ascending."""

    def get(self, key: Hashable, match: Callable[[str], bool], text: str) -> Selection:
        """Return the current selection of the predicate `match`, which `key` identifies.

        `text` has its patterns. This does at once whatever work `prepare` has left.
        """
        self.record_changes()
        selection = self._find_or_add(key, match, text)
        while selection.version != self._version:
            self._take_step(selection)
        return selection

    def is_nearly_current(self, key: Hashable, text: str) -> bool:
        """Return whether `get` has at most about one step of work."""
        selection = self._selections.get(key)
        if selection is None:
            return len(self._machine.streams) < _step_size(text)
        if selection.pending is not None:
            return False
        return min(self._version - selection.version, len(self._changed)) < selection.step_size

    async def prepare(self, key: Hashable, match: Callable[[str], bool], text: str) -> None:
        """Update a selection in steps, so that a `get` that follows at once is short."""
        selection = self._selections.get(key)
        is_new = selection is None or not selection.version
        async with self._first_update if is_new else contextlib.nullcontext():
            for _ in range(_ROUNDS_MAX):
                if self.is_nearly_current(key, text):
                    return
                await self._finish_update(key, match, text)

    async def _finish_update(self, key: Hashable, match: Callable[[str], bool], text: str) -> None:
        while True:
            await next_step()
            self.record_changes()
            selection = self._find_or_add(key, match, text)
            self._take_step(selection)
            if selection.pending is None:
                return

    def _find_or_add(self, key: Hashable, match: Callable[[str], bool], text: str) -> Selection:
        selection = self._selections.get(key)
        if selection is None:
            selection = self._selections[key] = Selection(self._machine, match, text)
            self._chars += len(text)
        else:
            self._selections.move_to_end(key)
        return selection

    def _take_step(self, selection: Selection) -> None:
        """Continue or begin an update of the most recently used selection."""
        if selection.pending is None:
            selection.pending = self._update_steps(selection)
        self._members -= len(selection)
        if not next(selection.pending, False):
            selection.pending = None
        self._members += len(selection)
        while len(self._selections) > (
            1 if self._members > MEMBERS_MAX or self._chars > CHARS_MAX else SELECTIONS_MAX
        ):
            oldest = self._selections.popitem(last=False)[1]
            self._members -= len(oldest)
            self._chars -= oldest.chars

    def _update_steps(self, selection: Selection) -> Iterator[bool]:
        """Bring a selection to the version that is current now, yielding True between steps."""
        version = self._version
        applied_index = self._machine.applied_index
        if selection.version:
            names = self._changed_after(selection.version)
        else:
            names = list(self._machine.streams)
        appends: list[tuple[int, int, Stream]] = []
        for count, name in enumerate(names, 1):
            append = selection.examine(name)
            # A later append is left to the next update, which sorts it among those of its time.
            if append is not None and append[0] <= applied_index:
                heappush(appends, append)
            if count % selection.step_size == 0:
                yield True
        while appends:
            index, _, stream = heappop(appends)
            selection.record_append(stream, index)
            if appends and len(appends) % STEP_NAMES == 0:
                yield True
        selection.version = version

    def record_changes(self) -> None:
        """Record the names in `StateMachine.changed`; call it before that is cleared."""
        machine, changed = self._machine, self._changed
        if not (self._selections and machine.changed):
            return
        self._version += len(machine.changed)
        for name in machine.changed:
            changed[name] = self._version
            changed.move_to_end(name)
        if len(changed) > 2 * len(machine.streams) + 1_000:  # most are names of deleted streams
            changed.clear()
            self._selections.clear()
            self._members = self._chars = 0

    def drop_deleted(self) -> None:
        """Forget the deleted streams in all selections, some of which may never be used again."""
        for selection in self._selections.values():
            selection.drop_deleted()
        self._members = sum(map(len, self._selections.values()))

    def _changed_after(self, version: int) -> list[str]:
        names = []
        for name, changed_in in reversed(self._changed.items()):
            if changed_in <= version:
                break
            names.append(name)
        return names


def _step_size(text: str) -> int:
    """Return the number of names that one step matches against the patterns in `text`."""
    return max(1, STEP_NAMES // (1 + text.count("*") // _STEP_WILDCARDS))
