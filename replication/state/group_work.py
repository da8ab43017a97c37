"""Apply's handlers for groups: offsets, leases, rosters and jobs."""

from __future__ import annotations

from ..errors import LeaseLost, Refused, UnknownGroup, unknown_stream
from ..levels import FIRST_LEVEL
from ..patterns import is_order
from ..types import CommitReceipt, DoneJobs, LeasedJobs, LeaseGrant, TakenJobs
from .commands import (
    AcquireLease,
    Command,
    CommitOffset,
    DeleteGroup,
    ForgetOffset,
    OfferJobs,
    PutGroup,
    ReleaseLease,
    WorkJobs,
)
from .file_work import FileWork
from .groups import GroupTable
from .jobs.queue import JobQueue, later
from .kafka.rosters import RosterTable
from .order.positions import order_as_stream
from .producers import ProducerTable
from .recent import Recent
from .stream import Stream


class GroupWork(FileWork):
    """The groups and producers, and the log time by which they expire."""

    applied_index: int
    cluster_id: str | None

    def __init__(self, recent: Recent, unwritten_bytes_max: int) -> None:
        super().__init__(recent, unwritten_bytes_max)
        self.feature_level = FIRST_LEVEL
        """The level that bounds what apply does and the leader proposes (`levels.py`)."""
        self.log_time = 0
        """Log time in ms, set by `Tick`; at feature level 1, the largest timestamp applied."""
        self.groups = GroupTable()
        self.rosters = RosterTable()
        self.producers = ProducerTable()
        self.changed: set[str] = set()
        """Names of streams, and `jobs_name`s, that changed since the engine last woke readers."""

    def set_feature_level(self, level: int) -> None:
        self.feature_level = self.groups.feature_level = self.producers.feature_level = level

    def _lease_time(self, command: Command) -> int:
        """Return the time of `command` by which leases are measured."""
        return command.timestamp if self.feature_level < 2 else self.log_time

    def positioned(self, name: str) -> Stream | None:
        """Return the stream that a group's position names; for the one order, a stand-in."""
        if is_order(name) and self.feature_level >= 6:
            return order_as_stream(name, self.applied_index, self.cluster_id)
        return self.streams.get(name)

    def _commit(self, command: CommitOffset, index: int, term: int) -> CommitReceipt | Refused:
        stream = self.positioned(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        self.groups.tick(self._lease_time(command))
        refusal = stream.refusal_of_commit(command, term)
        refusal = refusal or self.groups.refusal_of(command, stream.next_offset)
        refusal = self.rosters.refusal_of(command.group, command.committer) or refusal
        return refusal or self.groups.commit(command, stream, index, term)

    def _acquire(self, command: AcquireLease, index: int, term: int) -> LeaseGrant | Refused:
        stream = self.positioned(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        self.groups.tick(self._lease_time(command))
        return self.groups.acquire(command, stream, index, term)

    def _release(self, command: ReleaseLease, index: int, term: int) -> Refused | None:
        if self.positioned(command.stream) is None:
            return unknown_stream(command.stream)
        self.groups.tick(self._lease_time(command))
        return self.groups.release(command)

    def _delete_group(self, command: DeleteGroup, index: int, term: int) -> Refused | None:
        self.groups.tick(self._lease_time(command))
        if self.rosters.has_members(command.name):
            return LeaseLost(f"the group {command.name} has consumers: stop them first")
        refusal = self.groups.delete(command.name)
        if isinstance(refusal, UnknownGroup | None) and self.rosters.forget(command.name):
            return None
        return refusal

    def _put_group(self, command: PutGroup, index: int, term: int) -> Refused | None:
        return self.rosters.put(command)

    def _forget_offset(self, command: ForgetOffset, index: int, term: int) -> Refused | None:
        self.groups.tick(self._lease_time(command))
        return self.groups.forget(command.group, command.stream)

    # ---- jobs

    def _offer_jobs(self, command: OfferJobs, index: int, term: int) -> int | Refused:
        """Take the offered records in, and return how far the group has read the stream."""
        stream = self.streams.get(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        self.groups.tick(self.log_time)
        queue = stream.refusal_if_not(command.stream_id) or self.groups.queue(command.group, stream)
        if isinstance(queue, Refused):
            return queue
        room = self.groups.jobs.room(queue, self.feature_level)
        queue.offer(command, room, self.groups.time_ms)
        self._worked(command.group, stream, queue, command.timestamp)
        return queue.read_to

    def _work_jobs(self, command: WorkJobs, index: int, term: int) -> TakenJobs | Refused:
        stream = self.streams.get(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        self.groups.tick(self.log_time)
        queue = self.groups.queue(command.group, stream)
        if isinstance(queue, Refused):
            return queue
        now, lost = self.groups.time_ms, []
        until = later(now, command.ttl_ms)
        for done in command.done:
            lost += queue.finish(done)
        for kept in command.kept:
            lost += queue.keep(kept, until)
        for begun in command.begun:
            lost += queue.begin(begun)
        for returned in command.returned:
            queue.give_back(returned, later(now, returned.delay_ms))
        queue.look(now)
        lease = self.groups.next_lease()
        has_suspects = self.feature_level >= 6
        jobs = queue.take(command, lease, now, until, has_suspects=has_suspects)
        self._worked(command.group, stream, queue, command.timestamp)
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
            [offset for offset, job in jobs.items() if job.doubt] if has_suspects else None,
        )

    def _finish_jobs(self, parts: list[DoneJobs], timestamp: int) -> None:
        """Finish the jobs of a transaction that has passed its trial."""
        for part in parts:
            queue = self.groups.jobs.find(part.group, part.stream)
            if queue is not None:
                queue.finish(LeasedJobs(part.lease, part.offsets))
                self._worked(part.group, self.streams[part.stream], queue, timestamp)

    def _worked(self, group: str, stream: Stream, queue: JobQueue, timestamp: int) -> None:
        """Move the group's offset with its queue, and wake the workers that wait for jobs."""
        queue.look(self.groups.time_ms)
        self.groups.worked(group, stream.name, queue, timestamp)
        if queue.has_news():
            self.changed.add(jobs_name(group, stream.name))


def jobs_name(group: str, stream: str) -> str:
    """Return the name under which a group's workers wait; no stream has such a name."""
    return f"{group}/{stream}"
