"""Helpers for testing the guards of conditional appends without a Raft engine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from cute_logger.replication.engine.guards import StreamConditions
from cute_logger.replication.engine.matching import ExcludedRecords
from cute_logger.replication.runtime.runtime import FinishedFuture
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.search.query import Query, Term
from cute_logger.storage.indexes.values import Source, parse_source, text_value

KEYS = parse_source("key")


class ManualJobs:
    """The `Jobs` of a matcher: jobs and timers wait until the test runs them."""

    def __init__(self) -> None:
        self.due: deque[Callable[[], None]] = deque()

    def run(self, thread: object, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.due.append(lambda: done(FinishedFuture.of(job)))

    def call_at(self, when: float, step: Callable[[], None]) -> None:
        self.due.append(step)

    def run_all(self) -> None:
        while self.due:
            self.due.popleft()()


def watch_of(
    stream: Stream, value: bytes, start: int = 0, source: Source = KEYS
) -> StreamConditions:
    """Return a pending condition: no record from offset `start` on has `value` in `source`."""
    watch = StreamConditions([stream])
    watch.checked_to[stream] = start
    watch.add(ExcludedRecords(Query([[Term(source, [text_value(value)])]]), start), stream)
    return watch
