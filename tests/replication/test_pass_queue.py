"""A stream that waits for its turn at compaction is stalled only if no pass completes."""

from __future__ import annotations

import pytest

from cute_logger.replication.state.segment_table import SegmentRow, Segments
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.compaction.pass_queue import OVERDUE_S, PassQueue

PASS_S = OVERDUE_S / 3


@pytest.fixture
def queue() -> PassQueue:
    """Eight streams, each named as its id, that have become due at time 0."""
    streams = {str(n): Stream(n, str(n), {"cleanup.policy": "compact"}) for n in range(8)}
    for stream in streams.values():
        stream.segments = Segments([SegmentRow(at, at + 10, 100, at, at + 9) for at in (0, 10)])
        stream.next_offset = 20
    queue = PassQueue(streams.get)
    queue.check(streams.values(), 0, 1000)
    return queue


def stalled(queue: PassQueue, now: float) -> set[str]:
    return {work.stream for work in queue.stalled(now, {})}


def complete_pass(queue: PassQueue, stream_id: int, now: float) -> None:
    queue.end_turn(stream_id)
    queue.record_progress(stream_id, now)


def test_wait_counts_from_the_last_completed_pass(queue: PassQueue) -> None:
    for stream_id in range(8):
        now = (stream_id + 1) * PASS_S
        queue.end_turn(stream_id)
        assert not stalled(queue, now), "the pass has ended, and is not committed yet"
        queue.record_progress(stream_id, now)
    assert not stalled(queue, now + OVERDUE_S - 1)
    assert len(stalled(queue, now + OVERDUE_S)) == 8


def test_other_passes_do_not_hide_a_stream_that_completes_none(queue: PassQueue) -> None:
    for turn in (1, 2, 3):
        queue.end_turn(0)
        complete_pass(queue, turn, turn * PASS_S)
    assert stalled(queue, OVERDUE_S) == {"0"}

    complete_pass(queue, 0, OVERDUE_S)
    complete_pass(queue, 1, 2 * OVERDUE_S)
    assert not stalled(queue, 2 * OVERDUE_S)
