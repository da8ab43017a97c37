"""Tracking of the versions and positions that an application read from its current streams.

The library passes versions and positions as plain numbers, so they cannot carry a stream's id. A
recorder's conditions carry the id that it saw last. Once that id has changed (a restore, a site
failover, a recreated stream), the application may still hold numbers from the old stream, in a
cache for example. From then on only numbers that came from the new stream are accepted.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from eventsourcing.persistence import IntegrityError

from ..errors import ConditionFailed

MARKS_MAX: Final = 100_000
"""Maximum number of versions or positions that `Provenance` remembers; a save that depends on an
evicted one is refused.
"""


class Provenance:
    """The streams' ids, and the *marks* (versions or positions) read from them. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ids: dict[str, str] = {}
        self._marks: OrderedDict[Hashable, None] | None = None
        """The versions or positions read since a stream's id last changed, least recently used
        first; None while no id has changed.
        """

    def record_read(
        self, stream: str, stream_id: str | None, marks: Iterable[Hashable] = ()
    ) -> None:
        """Record the stream id and the versions or positions (`marks`) from a response about
        `stream`.

        If the id has changed, all earlier marks are discarded.
        """
        if stream_id is None:
            return
        with self._lock:
            if self._ids.setdefault(stream, stream_id) != stream_id:
                # An id is the cluster's id and a number, which a restore keeps.
                cluster = stream_id.rpartition("-")[0]
                for name, old in self._ids.items():
                    self._ids[name] = f"{cluster}-{old.rpartition('-')[2]}"
                self._ids[stream], self._marks = stream_id, OrderedDict()
            if self._marks is not None:
                for mark in marks:
                    self._marks[mark] = None
                    self._marks.move_to_end(mark)
                while len(self._marks) > MARKS_MAX:
                    self._marks.popitem(last=False)

    def is_current(self, mark: Hashable) -> bool:
        """Return False if the version or position `mark` may come from a replaced stream."""
        with self._lock:
            if self._marks is not None and mark in self._marks:
                self._marks.move_to_end(mark)
            return self._marks is None or mark in self._marks

    def id_of(self, stream: str) -> str | None:
        """Return the last seen id of `stream`, or None.

        Call this before `is_current`, because another thread may change the id between the two
        calls.
        """
        return self._ids.get(stream)

    @contextmanager
    def track_replacement(self, stream: str) -> Iterator[None]:
        """Note the new id if the block's append is refused because `stream` has been replaced."""
        try:
            yield
        except (ConditionFailed, IntegrityError) as error:
            failed = error if isinstance(error, ConditionFailed) else error.__cause__
            if isinstance(failed, ConditionFailed) and isinstance(failed.facts.get("id"), str):
                self.record_read(stream, str(failed.facts["id"]))
            raise


def stale_read_error(stream: str, what: str) -> IntegrityError:
    return IntegrityError(
        f"stream {stream} was restored or recreated, and {what} has not been read from it"
        " since: load it again, and restart an application that caches it"
    )
