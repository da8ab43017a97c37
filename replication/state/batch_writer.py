"""The building of the batches that apply appends, and their assignment to segments.

`StreamFiles` writes a batch to the stream's file later; until then it is served from `BatchCache`,
and after a crash it is recovered from the write-ahead log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec import Struct
from xxhash import xxh3_128_digest

from ...storage.batches.batch import Batch, build_batch
from .. import levels
from .commands import AppendBatch
from .disk_backlog import DiskBacklog
from .idempotency_keys import AppendRecord
from .producers import ProducerTable
from .stream import Stream

STEP_BACK_MS_MAX = 10_000
"""Largest backward step of the leader's clock that a stream hides by repeating its last timestamp.

A larger step means that a clock was wrong, so the timestamps do go back.
"""
SEGMENT_RECORDS_MAX = 3_000_000
"""Most records in a segment. It bounds the bitmap in a compaction's entry, and covers all streams,
because any of them may be compacted later.
"""


class State(Protocol):
    """The parts of `ReplicatedState` that the writer uses."""

    feature_level: int
    log_time: int
    producers: ProducerTable
    backlog: DiskBacklog
    changed: set[str]


class BuiltBatches(Struct):
    """Consecutive batches of one stream, appended by one entry at one log time."""

    stream: Stream
    at: int
    index: int
    batches: list[Batch]


class BatchWriter:
    """Builds and numbers the batches of an entry, and queues them for the disk."""

    def __init__(self, state: State, on_reference_dropped: Callable[[], None]) -> None:
        self._state = state
        self._on_reference_dropped = on_reference_dropped
        self.batch_number = 0
        """The number that the next batch gets within its entry; 0 below feature level 6."""
        self.pending: BuiltBatches | None = None
        """The batches that `store` has yet to take; always None between entries."""

    def write(self, stream: Stream, command: AppendBatch, index: int, term: int) -> AppendRecord:
        """Append a batch that has passed all checks."""
        appended = self.build(stream, command, index, term)
        assert self.pending is not None
        self.store(self.pending)
        return appended

    def build(self, stream: Stream, command: AppendBatch, index: int, term: int) -> AppendRecord:
        """Build the stream's next batch, and advance its offset, timestamp and chain.

        That is all that the next append depends on. `store` does the rest, once for
        consecutive appends to a stream, and must run before any other command.
        """
        state = self._state
        level, base_offset, count = state.feature_level, stream.next_offset, command.count
        is_timed = level >= levels.LOG_TIME
        last, timestamp = stream.last_timestamp or 0, command.timestamp
        if timestamp < last and (not is_timed or last - timestamp <= STEP_BACK_MS_MAX):
            timestamp = last
        at = state.log_time if is_timed else timestamp
        built = self.pending
        if built is None or built.stream is not stream or built.at != at:
            if built is not None:
                self.store(built)
            built = self.pending = BuiltBatches(stream, at, index, [])
            if level >= levels.STREAM_EPOCHS:
                stream.epochs = stream.epochs.after_append(term, base_offset)
        newest = command.max_timestamp
        producer_id, epoch, sequence = command.producer or (None, 0, 0)
        # A commit records a reference just before its batch. Any command could claim the reference
        # codec.
        is_reference = stream.references and stream.references[-1].base_offset == base_offset
        batch = build_batch(
            command.body,
            count=0 if is_reference else count,
            span=count,
            base_offset=base_offset,
            timestamp=timestamp,
            max_timestamp=timestamp if newest is None or newest < timestamp else newest,
            term=term,
            index=index,
            producer_id=producer_id,
            producer_epoch=epoch,
            sequence=sequence,
            chain=stream.chain,
            codec=command.codec,
            number=self.batch_number,
        )
        built.batches.append(batch)
        if level >= levels.GLOBAL_ORDER:
            self.batch_number += 1
        stream.next_offset = base_offset + count
        stream.last_timestamp = timestamp
        stream.chain = xxh3_128_digest(batch.data)
        appended = AppendRecord(
            base_offset, count, timestamp, term, index, command.digest, at, epoch
        )
        if command.producer is not None:
            state.producers.remember(command.producer, stream.id, appended, state.log_time)
        return appended

    def store(self, built: BuiltBatches) -> None:
        """Assign the batches from `build` to segments, and queue them for the disk."""
        self.pending = None
        state, stream, batches = self._state, built.stream, built.batches
        last_index = built.index if state.feature_level >= levels.GLOBAL_ORDER else 0
        records_max = SEGMENT_RECORDS_MAX if state.feature_level >= levels.SEGMENT_RECORDS else None
        is_one_part = len(batches) == 1 or stream.has_room_for(batches, built.at, records_max)
        for part in [batches] if is_one_part else ([batch] for batch in batches):
            begins_segment = stream.add(part, built.at, last_index, records_max)
            if begins_segment:
                self.drop_trimmed_segments(stream)
            state.backlog.add(stream, part, begins_segment=begins_segment)
        state.changed.add(stream.name)

    def drop_trimmed_segments(self, stream: Stream, *, keeps_newest: bool = True) -> None:
        if stream.segments.drop_below(stream.log_start_offset, keeps_newest=keeps_newest):
            self._state.backlog.dropped = True
        # A reference's segment is never the newest, so `keeps_newest` does not keep it.
        while stream.references and stream.references[0].end_offset <= stream.log_start_offset:
            del stream.references[0]
            self._on_reference_dropped()

    def seal(self, stream: Stream) -> None:
        if stream.segments.end():
            self._state.backlog.end_segment(stream)
