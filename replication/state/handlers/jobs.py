"""Offering, taking and finishing jobs."""

from __future__ import annotations

from ....common.partitions import topic_of
from ... import levels
from ...errors import Refused, unknown_stream
from ...model.partitions import partitions_of
from ...model.types import DoneJobs, LeasedJobs, TakenJobs
from ..commands import JobRun, OfferJobs, OfferTopicJobs, WorkJobs
from ..jobs.queue import JobQueue, time_after
from ..replicated_state import ReplicatedState
from ..stream import Stream


def offer_jobs(state: ReplicatedState, command: OfferJobs, index: int, term: int) -> int | Refused:
    """Enqueue the offered records, and return how far the group has read the stream."""
    queue = _queue_for_offer(state, command.group, command)
    if isinstance(queue, Refused):
        return queue
    stream = state.streams[command.stream]
    is_void = command.if_next_offset not in (None, stream.next_offset)
    if not is_void or state.feature_level < levels.JOBS_WITH_APPEND:
        room = state.groups.jobs.free_capacity(queue, state.feature_level)
        queue.offer(command, room, state.groups.time_ms)
    _on_jobs_changed(state, command.group, stream, queue, command.timestamp)
    return queue.read_to


def offer_topic_jobs(state: ReplicatedState, command: OfferTopicJobs, index: int, term: int) -> int:
    """Enqueue the runs in their order, and return how many were enqueued whole."""
    group, count = command.group, 0
    queues: dict[str, JobQueue] = {}
    for run in command.runs:
        queue = queues.get(run.stream) or _queue_for_offer(state, group, run)
        if isinstance(queue, Refused):
            break
        queues[run.stream] = queue
        room = state.groups.jobs.free_capacity(queue, state.feature_level)
        queue.offer(run, room, state.groups.time_ms)
        if queue.read_to < run.end:
            break
        count += 1
    for name, changed in queues.items():
        _on_jobs_changed(state, group, state.streams[name], changed, command.timestamp)
    return count


def _queue_for_offer(
    state: ReplicatedState, group: str, offer: OfferJobs | JobRun
) -> JobQueue | Refused:
    """Return the queue that is to get the records; in a topic, it gives them turns."""
    stream = state.streams.get(offer.stream)
    if stream is None:
        return unknown_stream(offer.stream)
    state.groups.advance_clock(state.log_time)
    queue = stream.id_mismatch_refusal(offer.stream_id) or state.groups.queue(group, stream)
    if isinstance(queue, JobQueue) and queue.turns is None and state.orders_jobs(stream):
        state.groups.jobs.begin_order(group, partitions_of(state.streams, topic_of(stream.name)))
    return queue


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
    state.groups.commit_finished_jobs(group, stream.name, queue, timestamp)
    state.wake_workers(group, stream.name)
