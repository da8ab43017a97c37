"""The work that follows apply when a log is replayed outside a node, as in a restore."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from msgspec.structs import replace

from ....storage.errors import StorageError
from ...state.compacted_run import CompactedRun
from ...state.disk_backlog import PendingRun
from ...state.machine import StateMachine
from ...state.segment_table import Segments
from ...state.stream import Stream
from ...streams.compaction.merging import Outcome, RunWork
from ...streams.disk.stream_files import StreamFiles
from .forced_recovery import write_applied
from .startup import Recovered


class CompactionDiffers(StorageError):
    """A replayed compaction does not yield the leader's records."""


def discard_backlog(machine: StateMachine, pending: Collection[PendingRun] = ()) -> None:
    """Treat the disk backlog as done, except the runs in `pending`; for a replay without files."""
    backlog = machine.backlog
    backlog.mark_written(backlog.take_unwritten())
    backlog.created.clear()
    if backlog.compactions:
        backlog.compactions = deque(run for run in backlog.compactions if run in pending)


def match_background_work(machine: StateMachine, pending: Collection[PendingRun]) -> None:
    """Leave the compactions `pending`, as in a node's checkpoint at the same Raft index."""
    machine.backlog.compactions = deque(pending)
    machine.staging.drop_unused()


def update_files(recovered: Recovered) -> None:
    """Write the applied batches, run the pending compactions, and delete what was dropped."""
    machine, files, backlog = recovered.machine, recovered.stream_files, recovered.machine.backlog
    write_applied(recovered)
    while backlog.compactions:
        _compact_next(machine, files)
        write_applied(recovered)
    if backlog.dropped:
        files.sync()  # no checkpoint is needed: an interrupted restore starts over
        files.remove(backlog.deleted)
        backlog.dropped, backlog.deleted = False, []


def _compact_next(machine: StateMachine, files: StreamFiles) -> None:
    stream_id, run = machine.backlog.compactions[0]
    stream = next(each for each in machine.streams.values() if each.id == stream_id)
    if stream.segments.row_at(run.base_offset) is not None:  # else it was trimmed since
        work = RunWork(files, stream_id, run)
        while (outcome := work.step()[1]) is not Outcome.DONE:
            if outcome is not Outcome.CONTINUES:
                work.run = _accept_local_segment(stream, work)
    machine.mark_compacted(stream_id, lambda each: each is run)


def _accept_local_segment(stream: Stream, work: RunWork) -> CompactedRun:
    """Accept a segment with the leader's records in other bytes, and return its run.

    Another version of a compression library causes that. A node would fetch the leader's segment,
    but here there is no peer, and the new cluster's other nodes will copy this one's.
    """
    made, run = work.made, work.run
    is_repeated = made is not None and (made.size, made.digest) == (run.size_bytes, run.digest)
    if made is None or is_repeated or made.records != run.records:
        work.abandon()
        raise CompactionDiffers(
            f"cannot repeat a compaction of {stream.name} at offset {run.base_offset}"
        )
    stream.segments = Segments(
        replace(row, size_bytes=made.size, digest=made.digest) if row.name == run.name else row
        for row in stream.segments
    )
    return replace(run, size_bytes=made.size, digest=made.digest)
