"""The times at which this node has applied recent creations and deletions of streams.

The record is local and bounded. What it has forgotten counts as recent, so it errs only toward
reporting a change.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from ..runtime import clock
from ..state.machine import StateMachine

CHANGES_MAX: Final = 1_000
"""Number of creations, and of deletions, whose times are remembered."""


class _Creation(NamedTuple):
    applied_at: float
    first_id: int
    """The lowest id that a stream created then can have; ids only rise."""


class StreamChanges:
    """The recent creations and deletions. All times are those of `clock.now`."""

    def __init__(self) -> None:
        self.on_change: Callable[[], object] = lambda: None
        """Called for each creation or deletion, before any request gets a response about it."""
        self._machine: StateMachine
        self._next_id = 0
        self._retired_ids = 0
        """The last result of `_count_retired_ids`."""
        self._creations: deque[_Creation] = deque()
        self._deleted_at: OrderedDict[str, float] = OrderedDict()
        self._forgotten_at = -inf
        """Time up to which any name may have been deleted."""

    def attach(self, machine: StateMachine) -> None:
        """Follow a state that was loaded, and so does not show which streams were deleted."""
        self._machine = machine
        if self._count_retired_ids() != self._retired_ids:
            self._forgotten_at = clock.now()
        machine.deleted.clear()
        self._record_creations()

    def on_applied(self) -> None:
        """Record the changes of the entries just applied."""
        if self._machine.deleted or self._machine.next_stream_id != self._next_id:
            self._record_deletions()
            self._record_creations()
            self.on_change()

    def _record_creations(self) -> None:
        if self._machine.next_stream_id != self._next_id:
            self._creations.append(_Creation(clock.now(), self._next_id))
        if len(self._creations) > CHANGES_MAX:
            oldest = self._creations.popleft()
            self._creations[0] = self._creations[0]._replace(first_id=oldest.first_id)
        self._next_id = self._machine.next_stream_id
        self._retired_ids = self._count_retired_ids()

    def _count_retired_ids(self) -> int:
        """Return the number of used ids that no named stream has. Every deletion raises it."""
        return self._machine.next_stream_id - len(self._machine.streams)

    def _record_deletions(self) -> None:
        now = clock.now()
        for name in sorted(self._machine.deleted):
            self._deleted_at[name] = now
            self._deleted_at.move_to_end(name)
        self._machine.deleted.clear()
        while len(self._deleted_at) > CHANGES_MAX:
            _, deleted_at = self._deleted_at.popitem(last=False)
            self._forgotten_at = max(self._forgotten_at, deleted_at)

    def was_created(self, name: str, since: float) -> bool:
        """Return whether the stream that has this name may have been created after `since`."""
        stream = self._machine.streams.get(name)
        later = bisect_right(self._creations, since, key=attrgetter("applied_at"))
        if stream is None or later == len(self._creations):
            return False
        return stream.id >= self._creations[later].first_id

    def was_any_created(self, since: float) -> bool:
        """Return whether any stream may have been created after `since`."""
        return self._creations[-1].applied_at > since

    def was_any_deleted(self, since: float) -> bool:
        """Return whether any stream may have been deleted after `since`."""
        return max(next(reversed(self._deleted_at.values()), -inf), self._forgotten_at) > since

    def was_deleted(self, name: str, since: float) -> bool:
        """Return whether no stream has this name, and one may have had it after `since`."""
        return name not in self._machine.streams and self._had_deletion(name, since)

    def was_replaced(self, name: str, since: float) -> bool:
        """Return whether the stream may follow one of its name that was deleted after `since`."""
        return self.was_created(name, since) and self._had_deletion(name, since)

    def _had_deletion(self, name: str, since: float) -> bool:
        return max(self._deleted_at.get(name, -inf), self._forgotten_at) > since
