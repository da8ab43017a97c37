"""Offering, taking and finishing jobs."""

from __future__ import annotations

from ... import levels
from ...errors import Refused, unknown_stream
from ...model.types import DoneJobs, LeasedJobs, TakenJobs
from ..commands import OfferJobs, WorkJobs
from ..jobs.queue import JobQueue, time_after
from ..replicated_state import ReplicatedState
from ..stream import Stream


def offer_jobs(state: ReplicatedState, command: OfferJobs, index: int, term: int) -> int | Refused:
    """Enqueue the offered records, and return how far the group has read the stream."""
    stream = state.streams.get(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    state.groups.advance_clock(state.log_time)
    queue = stream.id_mismatch_refusal(command.stream_id) or state.groups.queue(
        command.group, stream
    )
    if isinstance(queue, Refused):
        return queue
    is_void = command.if_next_offset not in (None, stream.next_offset)
    if not is_void or state.feature_level < levels.JOBS_WITH_APPEND:
        room = state.groups.jobs.free_capacity(queue, state.feature_level)
        queue.offer(command, room, state.groups.time_ms)
    _on_jobs_changed(state, command.group, stream, queue, command.timestamp)
    return queue.read_to


def work_jobs(
    state: ReplicatedState, command: WorkJobs, index: int, term: int
) -> TakenJobs | Refused:
    stream = state.streams.get(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    state.groups.advance_clock(state.log_time)
    queue = state.groups.queue(command.group, stream)
    if isinstance(queue, Refused):
        return queue
    now, lost = state.groups.time_ms, []
    until = time_after(now, command.ttl_ms)
    for done in command.done:
        lost += queue.finish(done)
    for kept in command.kept:
        lost += queue.extend_lease(kept, until)
    for begun in command.begun:
        lost += queue.begin(begun)
    for returned in command.returned:
        queue.give_back(returned, time_after(now, returned.delay_ms))
    queue.free_due_jobs(now)
    lease = state.groups.next_lease()
    has_suspects = state.feature_level >= levels.JOB_SUSPECTS
    jobs = queue.take(command, lease, now, until, has_suspects=has_suspects)
    _on_jobs_changed(state, command.group, stream, queue, command.timestamp)
    return TakenJobs(
        command.group,
        stream.name,
        lease if jobs else None,
        command.ttl_ms,
        [(offset, job.attempts) for offset, job in jobs.items()],
        lost,
        queue.done_to,
        term,
        index,
        [offset for offset, job in jobs.items() if job.doubt],
    )


def finish_jobs(state: ReplicatedState, parts: list[DoneJobs], timestamp: int) -> None:
    """Finish the jobs of a transaction that has passed its dry run."""
    for part in parts:
        queue = state.groups.jobs.find(part.group, part.stream)
        if queue is not None:
            queue.finish(LeasedJobs(part.lease, part.offsets))
            _on_jobs_changed(state, part.group, state.streams[part.stream], queue, timestamp)


def _on_jobs_changed(
    state: ReplicatedState, group: str, stream: Stream, queue: JobQueue, timestamp: int
) -> None:
    """Update the group's committed offset from its job queue, and wake waiting workers."""
    queue.free_due_jobs(state.groups.time_ms)
    state.groups.commit_finished_jobs(group, stream.name, queue, timestamp)
    if queue.has_changes():
        state.changed.add(jobs_wake_key(group, stream.name))


def jobs_wake_key(group: str, stream: str) -> str:
    """Return the name in `changed` that wakes a group's workers; never a valid stream name."""
    return f"{group}/{stream}"
