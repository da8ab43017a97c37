"""Consumer groups: each group's committed offset in each stream, and the lease to commit it.

A *position* is one group's state in one stream: the committed offset and the lease on it. All of it
is replicated state, changed only in apply.

- A committed offset never expires. It survives trims, and is deleted with its stream.
- Lease ids increase monotonically. Only the holder of a position's newest lease can commit; a
  commit without a lease is also refused until that lease expires.
- An expired lease stays valid until another member acquires the lease or commits without one: its
  holder was slow, but no other member has taken over.
- Under a lease the committed offset never decreases, so a delayed copy of an older commit cannot
  undo a newer one. To rewind, commit without a lease.
- Instead of one member at a time, many workers may share a stream (`jobs/`). The offset is then
  that of the first unfinished record. A lease or a commit ends this mode; both are refused while a
  worker holds a record. From feature level 10 on, a consumer is also refused while any job is open:
  it would erase the record of which later jobs are finished.

Leases expire by a clock that accumulates the log time between entries that concern groups. At
feature level 1 it uses those entries' timestamps.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from ...common.partitions import is_global_order
from ...common.removed_jobs import BEFORE_FIRST_WORKER, TRIMMED, RemovedJobs
from ...storage.numbers import NUMBER_MAX, Number
from .. import levels
from ..errors import (
    BeyondHighWatermark,
    ConditionFailed,
    LeaseLost,
    OffsetTrimmed,
    Refused,
    UnknownGroup,
)
from ..model.limits import LIMITS, refusal
from ..model.polls import member_of
from ..model.types import CommitReceipt, GroupPosition, LeaseGrant, LeaseInfo
from .commands import AcquireLease, CommitOffset, ReleaseLease, Timestamp
from .jobs import JobTable
from .jobs.queue import JobQueue
from .positions import Copy, Lease, MissedTombstones, Position, PositionTable, Row
from .stream import Stream

IN_STREAM_SURE = 1_000
"""Number of positions guaranteed to each stream, regardless of the cluster-wide limit."""


class GroupMeta(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The lease clock and the next lease id, as stored in a checkpoint."""

    time_ms: Number
    last_timestamp: Timestamp | None
    next_lease: Number


_NOWHERE = Position()


class GroupTable:
    """All groups' positions, leases and job queues, and the clock by which leases expire.

    The clock never goes back, and lease ids are never reused. A position is used either by one
    lease holder or by workers, never by both at once. The module docstring has the rules.
    """

    def __init__(self) -> None:
        self.feature_level = levels.FIRST_LEVEL
        self.time_ms = 0
        """The lease clock: ms accumulated since the first entry that concerned groups."""
        self._last_timestamp: int | None = None
        self._next_lease = 1
        self.position_table = PositionTable()
        self.jobs = JobTable()
        """The job queue of each group and stream that is consumed by workers."""

    def __len__(self) -> int:
        """Return the number of groups."""
        return len(self.position_table.groups())

    def advance_clock(self, timestamp: int) -> None:
        """Advance the leases' clock to an entry's log time; at feature level 1, its timestamp."""
        if self._last_timestamp is not None:
            passed_ms = max(0, timestamp - self._last_timestamp)
            self.time_ms = min(self.time_ms + passed_ms, NUMBER_MAX)
        self._last_timestamp = timestamp

    # ---- queries

    def names(self) -> list[str]:
        return sorted(self.position_table.groups())

    def positions(self, group: str) -> list[tuple[str, Position]]:
        """Return the group's position in each stream, by name; empty for an unknown group."""
        return self.position_table.of(group)

    def find(self, group: str, stream: str) -> Position | None:
        return self.position_table.find(group, stream)

    def has_workers(self, group: str, stream: str) -> bool:
        """Return whether workers use the position, or have used it before it was moved."""
        is_moved = (self.find(group, stream) or _NOWHERE).had_workers
        return is_moved or self.jobs.find(group, stream) is not None

    def is_unused(self, group: str, stream: str) -> bool:
        """Return whether the position is as `start_at_zero` has made it."""
        position = self.find(group, stream) or _NOWHERE
        return position.offset == 0 and position.started_at is None and position.lease is None

    def next_to_offer(self, group: str, stream: Stream) -> int:
        """Return the first retained offset that the group's job queue has not reached."""
        if (queue := self.jobs.find(group, stream.name)) is not None:
            return max(queue.read_to, stream.log_start_offset)
        return max((self.find(group, stream.name) or _NOWHERE).offset or 0, stream.log_start_offset)

    def __contains__(self, group: str) -> bool:
        return group in self.position_table.groups()

    def left_ms(self, lease: Lease, since_ms: int = 0) -> int:
        """Return the ms left on `lease` at a time `since_ms` after the last `advance_clock`."""
        return max(0, lease.expires_at - self.time_ms - since_ms)

    def since_ms(self, now: int) -> int:
        """Return the ms from the last `advance_clock` to `now`."""
        return 0 if self._last_timestamp is None else max(0, now - self._last_timestamp)

    def now(self, log_ms: int) -> int:
        """Return the value of the lease clock at log time `log_ms`."""
        return self.time_ms + self.since_ms(log_ms)

    # ---- commits

    def refusal_of(self, commit: CommitOffset, next_offset: int) -> Refused | None:
        """Return the commit's refusal, if any, given a high watermark of `next_offset`."""
        known = self.find(commit.group, commit.stream)
        if known is None and (full := self._limit_refusal(commit.stream)) is not None:
            return full
        position = known or _NOWHERE
        lease = position.lease
        if commit.lease is None and lease is not None and self.left_ms(lease):
            return self._lease_lost(lease)
        if (shared := self._worker_conflict(commit.group, commit.stream)) is not None:
            return shared
        if commit.lease is not None:
            if lease is None or lease.id != commit.lease:
                return self._lease_lost(lease)
            # An abandoned attempt may arrive late, and must not undo a later commit.
            if position.offset is not None and _moves_backwards(
                commit, position.offset, position.metadata
            ):
                return ConditionFailed(
                    f"a commit under a lease must not move back from offset {position.offset}",
                    actual=position.offset,
                )
        if commit.offset > next_offset and not commit.may_be_ahead:
            return BeyondHighWatermark(
                f"offset {commit.offset} does not exist yet", high_watermark=next_offset
            )
        return None

    def commit(self, commit: CommitOffset, stream: Stream, index: int, term: int) -> CommitReceipt:
        """Apply a commit that `refusal_of` has accepted."""
        position = self.find(commit.group, commit.stream) or _NOWHERE
        # A commit without a lease ends an expired one, so its holder cannot overwrite the offset.
        lease = position.lease if commit.lease is not None else None
        started_at, missed = position.started_at, position.missed
        if lease is None:
            # Only a group that starts over is taken to have emptied its state.
            starts_over = commit.offset <= stream.oldest_offset
            if starts_over or position.offset is None or commit.offset < position.offset:
                started_at = self._start_time()
            if missed and (starts_over or first_unread(stream.name, commit.offset) >= missed.end):
                missed = None
        had_workers = (
            self.feature_level >= levels.ONE_LOG
            and not commit.may_be_ahead
            and self.has_workers(commit.group, commit.stream)
        )
        self.jobs.forget(commit.group, commit.stream)
        offset, negative = (commit.offset, None) if commit.offset >= 0 else (None, commit.offset)
        position = Position(
            offset,
            commit.timestamp,
            lease,
            commit.metadata,
            commit.leader_epoch,
            negative,
            started_at,
            missed,
            had_workers,
        )
        self.position_table.put(commit.group, stream.name, position)
        if commit.may_be_ahead:
            self.position_table.kafka_committers.add(commit.group)
        else:
            self.position_table.kafka_committers.discard(commit.group)
        return commit_receipt(commit, stream.next_offset, index, term)

    def _start_time(self) -> int | None:
        return self.time_ms if self.feature_level >= levels.KEPT_TOMBSTONES else None

    def start_at_zero(
        self, groups: Iterable[str], old: Sequence[str], new: Sequence[str], timestamp: int
    ) -> None:
        """Give each group the offset 0 in a topic's `new` partitions.

        It has the time of the group's last commit in the `old` ones, so an idle group stays idle.
        """
        for group in groups:
            position = Position(0, self.last_commit_at(group, old) or timestamp)
            for name in new:
                self.position_table.put(group, name, position)

    def last_commit_at(self, group: str, streams: Sequence[str]) -> int | None:
        """Return the time of the group's last commit in any of the streams, if it has one."""
        times = ((self.find(group, name) or _NOWHERE).committed_at for name in streams)
        return max(filter(None, times), default=None)

    # ---- leases

    def acquire(
        self, command: AcquireLease, stream: Stream, index: int, term: int
    ) -> LeaseGrant | Refused:
        """Renew the member's lease, or grant a new one if the position is free."""
        position = self.find(command.group, command.stream)
        if position is None and (full := self._limit_refusal(command.stream)) is not None:
            return full
        position = position or _NOWHERE
        if position.missed is not None:
            if not command.skips_gap:
                return _gap_refusal(command.group, position.missed, stream)
            # Also for a standby, which is refused next, but must be able to replace the holder.
            position = msgspec.structs.replace(position, missed=None)
            self.position_table.put(command.group, stream.name, position)
        lease = position.lease
        if lease is not None and lease.member != command.member and self.left_ms(lease):
            return self._lease_lost(lease)
        shared = self.open_jobs_refusal(command.group, stream)
        if (shared := shared or self._worker_conflict(command.group, command.stream)) is not None:
            return shared
        if lease is None or lease.member != command.member:
            lease_id = self.next_lease()
            if not position.offset:
                position = msgspec.structs.replace(position, started_at=self._start_time())
        else:
            # A renewal keeps its id; otherwise a retry after a lost response would fence itself.
            lease_id = lease.id
        self.jobs.forget(command.group, command.stream)
        lease = Lease(lease_id, command.member, self.time_ms + command.ttl_ms)
        position = msgspec.structs.replace(position, lease=lease, had_workers=False)
        self.position_table.put(command.group, stream.name, position)
        return LeaseGrant(
            command.group,
            stream.name,
            command.member,
            lease_id,
            command.ttl_ms,
            position.offset,
            stream.next_offset,
            term,
            index,
            stream.identity,
            position.metadata,
        )

    def release(self, command: ReleaseLease) -> Refused | None:
        """End a lease. It is not an error if there is none, so that a retry succeeds."""
        position = self.find(command.group, command.stream)
        lease = position.lease if position is not None else None
        if position is None or lease is None:
            return None
        if command.lease not in (None, lease.id) or command.member not in (None, lease.member):
            return self._lease_lost(lease)
        if position.offset is None:
            self._remove(command.group, command.stream)
        else:
            released = msgspec.structs.replace(position, lease=None)
            self.position_table.put(command.group, command.stream, released)
        return None

    def next_lease(self) -> int:
        self._next_lease += 1
        return self._next_lease - 1

    def skip_leases(self, count: int, least: int) -> None:
        """Skip the next `count` lease ids, and all ids below `least`."""
        self._next_lease = max(self._next_lease + count, least)

    def _lease_lost(self, lease: Lease | None) -> LeaseLost:
        if lease is None:
            return LeaseLost("this lease has ended", member=None, expires_in_ms=0)
        return LeaseLost(
            f"the lease is held by {lease.member}",
            member=lease.member,
            expires_in_ms=self.left_ms(lease),
        )

    # ---- jobs

    def _worker_conflict(self, group: str, stream: str) -> LeaseLost | None:
        """Return a LeaseLost refusal if a worker of the group holds a job in the stream."""
        queue = self.jobs.find(group, stream)
        held = queue.any_leased(self.time_ms) if queue is not None else None
        if held is None:
            return None
        left_ms = held.free_at - self.time_ms
        member = member_of(held.member)
        detail = f"worker {member} holds some of the group's records"
        return LeaseLost(detail, member=member, expires_in_ms=left_ms)

    def open_jobs_refusal(self, group: str, stream: Stream) -> LeaseLost | None:
        """Return the refusal of a consumer, if the group's workers have open jobs in the stream."""
        queue = self.jobs.find(group, stream.name)
        if queue is None or self.feature_level < levels.KEPT_JOBS:
            return None
        count = sum(offset >= stream.log_start_offset for offset in queue.open)
        if not count:
            return None
        detail = (
            f"the group {group} belongs to workers, which have open jobs in {stream.name}. A"
            " consumer would repeat finished jobs and ignore delays: give it another group, let"
            " the workers finish, or reset the group with `cute group commit`"
        )
        held = self._worker_conflict(group, stream.name)
        facts = held.facts if held is not None else {"member": None, "expires_in_ms": 0}
        return LeaseLost(detail, **facts, open_jobs=count)

    def queue(self, group: str, stream: Stream) -> JobQueue | Refused:
        """Return the group's job queue, after dropping trimmed jobs and freeing due ones.

        A new queue starts at the group's committed offset.
        """
        position = self.find(group, stream.name)
        if position is None and (full := self._limit_refusal(stream.name)) is not None:
            return full
        position = position or _NOWHERE
        if position.lease is not None and self.left_ms(position.lease):
            return self._lease_lost(position.lease)
        start = stream.log_start_offset if position.offset is None else position.offset
        is_new = self.jobs.find(group, stream.name) is None
        queue = self.jobs.begin(group, stream.name, start)
        reports = self.jobs.removed
        if position.offset is None and start:
            reports.report_to_both(
                RemovedJobs(group, stream.name, BEFORE_FIRST_WORKER, 0, start, start)
            )
        if (trimmed := queue.unfinished(0, stream.log_start_offset)) is not None:
            removed = RemovedJobs(group, stream.name, TRIMMED, *trimmed)
            reports.report_to_workers(removed)
            if is_new:  # otherwise `record_trim` has reported it
                reports.report_to_operator(removed)
        queue.refresh(self.time_ms, stream.log_start_offset)
        return queue

    def record_trim(self, stream: Stream, before: int) -> list[str]:
        """Report the jobs that a trim is about to remove, and return the groups that lose any."""
        groups = []
        for group in self.position_table.groups_in(stream.name):
            queue = self.jobs.find(group, stream.name)
            if queue is not None and (trimmed := queue.unfinished(stream.log_start_offset, before)):
                self.jobs.removed.report_to_operator(
                    RemovedJobs(group, stream.name, TRIMMED, *trimmed)
                )
                groups.append(group)
        return groups

    def commit_finished_jobs(
        self, group: str, stream: str, queue: JobQueue, timestamp: int
    ) -> None:
        """Set the group's committed offset to that of the first unfinished job in `queue`."""
        position = self.find(group, stream)
        if position is None or position.lease is not None or position.offset != queue.done_to:
            self.position_table.put(group, stream, Position(queue.done_to, timestamp))

    # ---- removal and limits

    def delete(self, group: str) -> Refused | None:
        positions = self.positions(group)
        if not positions:
            return unknown_group(group)
        for stream, position in positions:
            if position.lease is not None and self.left_ms(position.lease):
                return self._lease_lost(position.lease)
            if (shared := self._worker_conflict(group, stream)) is not None:
                return shared
        for stream, _ in positions:
            self._remove(group, stream)
        return None

    def forget(self, group: str, stream: str) -> Refused | None:
        """Delete one position. A missing one is not an error, so that a retry succeeds."""
        position = self.find(group, stream)
        if position is None:
            return None
        if position.lease is not None and self.left_ms(position.lease):
            return self._lease_lost(position.lease)
        if (shared := self._worker_conflict(group, stream)) is not None:
            return shared
        self._remove(group, stream)
        return None

    def forget_stream(self, stream: str) -> None:
        for group in self.position_table.groups_in(stream):
            self._remove(group, stream)

    def _remove(self, group: str, stream: str) -> None:
        self.jobs.forget(group, stream)
        self.position_table.remove(group, stream)

    def _limit_refusal(self, stream: str) -> Refused | None:
        """Return a refusal if a limit prevents a new position in the stream.

        At the limit, positions without a committed offset or a live lease are evicted first.
        """
        if self._stream_limit_refusal(stream) is None:
            return None
        for group, name, position in self.position_table.uncommitted_positions():
            if position.lease is None or not self.left_ms(position.lease):
                self._remove(group, name)
        return self._stream_limit_refusal(stream)

    def _stream_limit_refusal(self, stream: str) -> Refused | None:
        level, there = self.feature_level, self.position_table.count_in(stream)
        if level >= levels.HIGHER_LIMITS and there >= LIMITS["positions"].most:
            return refusal("positions", level, {"stream": stream})
        if level >= levels.HIGHER_LIMITS and there < IN_STREAM_SURE:
            return None
        if self.position_table.count >= LIMITS["positions_in_all"].maximum_at(level):
            return refusal("positions_in_all", level, {})
        return None

    # ---- the checkpoint

    def meta(self) -> GroupMeta:
        return GroupMeta(self.time_ms, self._last_timestamp, self._next_lease)

    def dump(self) -> Copy:
        """Return a shallow copy of the positions, for `to_rows`."""
        return self.position_table.dump()

    def load_meta(self, meta: GroupMeta) -> None:
        self.time_ms, self._last_timestamp = meta.time_ms, meta.last_timestamp
        self._next_lease = meta.next_lease

    def load(self, rows: list[Row]) -> None:
        for group, stream, position in rows:
            self.position_table.put(group, stream, position)


def _moves_backwards(commit: CommitOffset, offset: int, metadata: str) -> bool:
    """Return whether `commit` would move the committed offset backwards.

    In the global order, equal offsets (Raft indexes) are compared by their metadata.
    """
    if commit.offset == offset and is_global_order(commit.stream):
        return commit.metadata < metadata
    return commit.offset < offset


def first_unread(name: str, committed: int) -> int:
    """Return the first unread offset of a position; on a pattern, the first unread Raft index."""
    return committed + 1 if is_global_order(name) else committed


def _gap_refusal(group: str, missed: MissedTombstones, stream: Stream) -> OffsetTrimmed:
    return OffsetTrimmed(
        f"compaction has removed tombstones of {missed.stream} before the group {group} read them,"
        " so it may still hold deleted keys. Empty its state and move it to `earliest` with"
        " `cute group commit`, or continue with on_gap=skip",
        stream=missed.stream,
        gap_start=missed.start,
        gap_end=missed.end,
        log_start_offset=stream.oldest_offset,
        high_watermark=stream.next_offset,
    )


def unknown_group(name: str) -> UnknownGroup:
    return UnknownGroup(f"group {name} does not exist", group=name)


def commit_receipt(
    commit: CommitOffset, high_watermark: int, index: int, term: int
) -> CommitReceipt:
    lag = max(0, high_watermark - commit.offset)
    return CommitReceipt(
        commit.group, commit.stream, commit.offset, high_watermark, lag, term, index
    )


def describe(
    table: GroupTable, group: str, stream: Stream, position: Position | None, now: int, index: int
) -> GroupPosition:
    """Describe a position as of log time `now` and the applied Raft index `index`."""
    position = position or _NOWHERE
    start = stream.oldest_offset if position.offset is None else position.offset
    lag, jobs = max(0, stream.next_offset - start), None
    queue = table.jobs.find(group, stream.name)
    if queue is not None:
        lag, jobs = queue.lag(stream.next_offset, table.now(now)), queue.counts(table.now(now))
    lease = position.lease
    held = None
    if lease is not None:
        held = LeaseInfo(lease.member, table.left_ms(lease, table.since_ms(now)))
    return GroupPosition(
        group,
        stream.name,
        stream.identity,
        position.offset,
        position.committed_at,
        stream.oldest_offset,
        stream.next_offset,
        lag,
        held,
        index,
        position.metadata,
        # Some clients commit with the epoch returned here; a former one would always be refused.
        None if stream.epochs.is_former(position.leader_epoch or 0) else position.leader_epoch,
        jobs,
        position.negative_offset,
    )
