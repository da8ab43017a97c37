"""Deliberate bugs in how nodes determine the time."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.engine.health.clocks import Clocks
from cute_logger.replication.state import retention
from cute_logger.replication.state.batch_writer import BatchWriter
from cute_logger.replication.state.commands import AppendBatch
from cute_logger.replication.state.segment_table import Segments
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.batches.batch import Batch
from support.mutations.registry import mutation


@mutation(
    "a leader stamps by its own clock, however wrong", "Clocks.wall_ms", "clocks", is_rare=True
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Clocks, "wall_ms", lambda self: self._own_ms())


@mutation("log time is the leader's wall clock", "Clocks.log_ms", "clocks")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Clocks, "log_ms", lambda self: self._own_ms())


@mutation("a stamp that is ahead ends windows", "BatchWriter.build", "clocks")
def _(patch: pytest.MonkeyPatch) -> None:
    original = BatchWriter.build

    def write(self: BatchWriter, stream: Stream, command: AppendBatch, *where: int) -> Any:
        self._state.log_time = max(self._state.log_time, command.timestamp)
        return original(self, stream, command, *where)

    patch.setattr(BatchWriter, "build", write)


@mutation("a record is as old as its stamp", "Stream.add", "clocks", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Stream.add

    def add(self: Stream, batches: list[Batch], at: int, *others: Any) -> bool:
        return original(self, batches, batches[-1].timestamp, *others)

    patch.setattr(Stream, "add", add)


@mutation("a quiet stream keeps its last segment", "retention.kept_from", "clocks")
def _(patch: pytest.MonkeyPatch) -> None:
    original = retention.retention_start

    def kept_from(stream: Stream, now_ms: int, *, by_age: bool = True) -> int:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(Segments, "__iter__", Segments.sealed)
            return original(stream, now_ms, by_age=by_age)

    patch.setattr(retention, "retention_start", kept_from)
