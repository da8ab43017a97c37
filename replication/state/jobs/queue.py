"""The job queue of one group in one stream; `__init__.py` describes the rules."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from heapq import heappop, heappush
from itertools import islice, takewhile
from typing import NamedTuple
from weakref import proxy

import msgspec

from cute_logger.storage.numbers import NUMBER_MAX, Number

from ...model.open_jobs import JobCounts, JobInfo
from ...model.polls import member_of
from ...model.types import LeasedJobs, ReturnedJobs
from ..commands import JobRun, OfferJobs, Timestamp, WorkJobs
from .turns import LIST_MAX, NO_TURN, Turns

STALE_MAX = 1_000
"""Number of stale offsets that the heaps may hold, in addition to one per open job."""
COUNTED_AT_ONCE = 20_000
"""Largest number of free and blocked jobs that is recounted on every query (about 20 ms)."""
COUNTED_PER_MS = 20
"""Jobs per ms for which counts above `COUNTED_AT_ONCE` are cached; recounts take 2% of the time."""
NO_DOUBT = 0
UNCOUNTED = 1
"""Value of `doubt` after a worker timed out before starting the job; no attempt is counted."""
COUNTED = 2
"""Value of `doubt` after a worker timed out on a started job, which counts as an attempt."""


class OpenJob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A job that is queued but not finished. Immutable, so that a snapshot may share it."""

    key: Number
    """Digest of the record's key; 0 if it has none."""
    free_at: Number
    """Time at which the job becomes available: the end of its lease, or of its delay."""
    attempts: Number = 0
    lease: Number = 0
    """The lease under which the job was last handed out; 0 if never, or if it was given back."""
    member: str = ""
    """The last holder, as `model/polls.py` defines it."""
    taken_at: Timestamp = 0
    """Time of the last assignment in ms since the epoch, for display only; 0 if unknown."""
    is_begun: bool = True
    """True if the worker started the job, so that a timeout counts as an attempt.

    Always True below feature level 6, where `doubt` is always NO_DOUBT.
    """
    doubt: Number = NO_DOUBT
    turn: Number = NO_TURN
    """Its place among its key's open jobs in all partitions of a topic (`turns.py`)."""


class JobTotal(msgspec.Struct, gc=False):
    """The number of open jobs in the queues that share this object."""

    open_count: int = 0


class _CachedCounts(NamedTuple):
    counts: JobCounts
    waiting: int
    """Open jobs that are due and not held by a worker."""
    read_to: int
    until: int
    """Log time until which these counts are cached."""


class JobQueue:
    """A group's unfinished jobs in one stream, and their assignment to workers.

    Only `read_to` and `open` are replicated; the heaps and per-key queues are derived from them. Of
    the jobs with the same key, only the oldest can be handed out, and only in its turn.
    """

    def __init__(self, start: int, total: JobTotal | None = None) -> None:
        self.read_to = start
        """Offset of the next record to enqueue; every earlier one is in `open` or finished."""
        self.open: dict[int, OpenJob] = {}
        """The open jobs by ascending offset."""
        # The other fields are derived from `open`. The heaps may hold stale offsets too.
        self._total = total or JobTotal()
        self._free: list[int] = []
        """Heap of the offsets that may be handed out."""
        self._later: dict[int, list[int]] = {}
        """Offsets by the time at which their jobs become available."""
        self._times: list[int] = []
        """Heap of the keys of `_later`."""
        self._later_count = 0
        """Number of offsets in `_later`."""
        self._lines: dict[int, list[int] | deque[int]] = {}
        """Open offsets by key digest; all but the first of a key are blocked."""
        self._long_lines: set[int] = set()
        """Key digests that have blocked jobs."""
        self.turns: Turns[JobQueue] | None = None
        """The order that this queue shares with its topic's others; a weak reference."""
        self._held: set[int] = set()
        """Key digests whose oldest job here is blocked by a job of another partition."""
        self._leased_count = 0
        """Number of open jobs that a worker holds, or held when it timed out."""
        self._leased: dict[str, set[int]] = {}
        """Offsets of those jobs, by holder."""
        self._counted: _CachedCounts | None = None
        self._reported_at: int | None = None
        """The result of `free_at` at the last call of `has_changes`."""

    @property
    def done_to(self) -> int:
        return next(iter(self.open), self.read_to)

    @property
    def free_count(self) -> int:
        """Approximate number of free jobs: nothing in apply may depend on it."""
        return len(self._free)

    def move_to_total(self, total: JobTotal) -> None:
        """Count this queue's jobs in `total` from now on."""
        self._total.open_count -= len(self.open)
        self._total = total
        total.open_count += len(self.open)

    def free_at(self) -> int | None:
        """Return the earliest time at which a delayed or leased job may become available."""
        return self._times[0] if self._times else None

    def has_changes(self) -> bool:
        """Return whether waiting workers should be woken.

        That is the case if a job is available, or becomes available sooner than at the last call.
        """
        at, reported_at = self.free_at(), self._reported_at
        self._reported_at = at
        return bool(self._free) or (at is not None and (reported_at is None or at < reported_at))

    def any_leased(self, now: int) -> OpenJob | None:
        """Return any job that a worker holds, or None."""
        return next((job for job in self.open.values() if job.lease and job.free_at > now), None)

    def leased_jobs(self) -> Iterator[OpenJob]:
        """Return the jobs that a worker holds, or held when it timed out."""
        return (self.open[offset] for offsets in self._leased.values() for offset in offsets)

    def leases_of(self, holder: str) -> list[LeasedJobs]:
        """Return the jobs of one holder, including expired ones that nobody else has taken."""
        by_lease: dict[int, list[int]] = {}
        for offset in sorted(self._leased.get(holder, ())):
            by_lease.setdefault(self.open[offset].lease, []).append(offset)
        return [LeasedJobs(lease, offsets) for lease, offsets in by_lease.items()]

    # ---- changes

    def offer(self, offer: OfferJobs | JobRun, room: int, now: int) -> None:
        """Enqueue up to `room` of the offered records, skipping those enqueued before."""
        if offer.start > self.read_to:
            return  # an earlier offer was lost: this one would leave a gap
        for offset, key, delay_ms in offer.records:
            if offset < self.read_to:
                continue
            if room <= 0:
                return
            room -= 1
            self.read_to = offset + 1
            free_at = time_after(now, delay_ms) if delay_ms else now
            if key and self.turns is not None:
                is_first = self._add_in_turn(self.turns, offset, key, free_at)
            else:
                is_first = self._add(offset, OpenJob(key, free_at))
            if is_first and delay_ms:
                self._defer(free_at, [offset])
            elif is_first:
                heappush(self._free, offset)
        self.read_to = max(self.read_to, offer.end)

    def _add(self, offset: int, job: OpenJob) -> bool:
        """Add a job; return False if it is blocked by an earlier job with the same key."""
        self.open[offset] = job
        self._total.open_count += 1
        if job.lease:
            self._add_leased(job.member, [offset])
        if not job.key:
            return True
        line = self._lines.setdefault(job.key, [])
        line.append(offset)
        if len(line) == 2:
            self._long_lines.add(job.key)
        elif len(line) == LIST_MAX and isinstance(line, list):
            self._lines[job.key] = deque(line)
        return len(line) == 1

    def _add_in_turn(self, turns: Turns[JobQueue], offset: int, key: int, free_at: int) -> bool:
        """Like `_add`, for a new job that also waits for its key's jobs in other partitions."""
        turn = turns.next_turn(key)
        turns.add(key, self)
        if not self._add(offset, OpenJob(key, free_at, turn=turn)):
            return False
        if turns.first(key) is not self:
            self._held.add(key)
        return key not in self._held

    def _add_leased(self, holder: str, offsets: list[int]) -> None:
        self._leased.setdefault(holder, set()).update(offsets)
        self._leased_count += len(offsets)

    def _remove_leased(self, holder: str, offset: int) -> None:
        offsets = self._leased[holder]
        offsets.remove(offset)
        if not offsets:
            del self._leased[holder]
        self._leased_count -= 1

    def _defer(self, free_at: int, offsets: list[int]) -> None:
        """Schedule the jobs at `offsets` to become available at time `free_at`."""
        if free_at in self._later:
            self._later[free_at] += offsets
        elif offsets:
            self._later[free_at] = offsets
            heappush(self._times, free_at)
        self._later_count += len(offsets)

    def take(
        self, command: WorkJobs, lease: int, now: int, until: int, *, has_suspects: bool
    ) -> dict[int, OpenJob]:
        """Lease up to `command.take` available jobs to the worker, and return them by offset."""
        taken: dict[int, OpenJob] = {}
        while len(taken) < command.take and self._free:
            offset = heappop(self._free)
            job = self.open.get(offset)
            if job is not None and job.free_at <= now:
                if job.lease and offset not in taken:
                    self._remove_leased(job.member, offset)
                attempts, doubt = (
                    _attempts_of(job) if has_suspects else (job.attempts + 1, NO_DOUBT)
                )
                taken[offset] = self.open[offset] = OpenJob(
                    job.key,
                    until,
                    min(attempts, NUMBER_MAX),
                    lease,
                    command.member,
                    command.timestamp,
                    not command.is_ahead,
                    doubt,
                    job.turn,
                )
        if taken:
            self._add_leased(command.member, [*taken])
        self._defer(until, [*taken])
        return taken

    def has(self, lease: int, offset: int) -> bool:
        """Return whether the job was last handed out under this lease."""
        job = self.open.get(offset)
        return job is not None and lease > 0 and job.lease == lease

    def finish(self, done: LeasedJobs) -> list[int]:
        """Finish jobs idempotently; return the offsets that the worker has lost."""
        lost = []
        for offset in done.offsets:
            if self.has(done.lease, offset):
                if key := self._remove(offset):
                    self._unblock(key, 1)
            elif not self._is_done(offset):
                lost.append(offset)
        return lost

    def extend_lease(self, kept: LeasedJobs, until: int) -> list[int]:
        """Extend the lease of unfinished jobs; return the offsets that the worker has lost."""
        own, lost = [], []
        for offset in kept.offsets:
            if self.has(kept.lease, offset):
                self.open[offset] = msgspec.structs.replace(self.open[offset], free_at=until)
                own.append(offset)
            elif not self._is_done(offset):
                lost.append(offset)
        self._defer(until, own)
        return lost

    def begin(self, begun: LeasedJobs) -> list[int]:
        """Mark prefetched jobs as started; return the offsets that the worker no longer holds."""
        lost = []
        for offset in begun.offsets:
            if self.has(begun.lease, offset):
                self.open[offset] = msgspec.structs.replace(self.open[offset], is_begun=True)
            else:
                lost.append(offset)
        return lost

    def _is_done(self, offset: int) -> bool:
        return offset < self.read_to and offset not in self.open

    def give_back(self, returned: ReturnedJobs, free_at: int) -> None:
        own = []
        for offset in returned.offsets:
            if self.has(returned.lease, offset):
                job = self.open[offset]
                attempts, doubt = job.attempts, NO_DOUBT
                if not returned.is_tried:
                    attempts, doubt = attempts - 1, job.doubt
                self.open[offset] = OpenJob(
                    job.key, free_at, attempts, 0, job.member, doubt=doubt, turn=job.turn
                )
                self._remove_leased(job.member, offset)
                own.append(offset)
        self._defer(free_at, own)

    def reschedule(self, times: Mapping[int, int]) -> None:
        """Change when jobs become available; `times` is by offset.

        For recovery, never for apply.
        """
        for offset, free_at in times.items():
            self.open[offset] = msgspec.structs.replace(self.open[offset], free_at=free_at)
        self._rebuild_heap()

    def _remove(self, offset: int) -> int:
        """Remove a job, and return its key."""
        job = self.open.pop(offset)
        self._total.open_count -= 1
        if job.lease:
            self._remove_leased(job.member, offset)
        if job.key:
            self._lines[job.key].remove(offset)
        return job.key

    def _unblock(self, key: int, removed_count: int) -> None:
        """Unblock the next job of `key`, whose oldest ones were just removed."""
        line = self._lines[key]
        if len(line) < 2:
            self._long_lines.discard(key)
        if not line:
            del self._lines[key]
        if self.turns is not None:
            self._held.discard(key)
            self.turns.remove(key, self, removed_count)
            if line and self._is_out_of_turn(key):
                self._held.add(key)
                return
        if line:
            self._defer(self.open[line[0]].free_at, [line[0]])

    def refresh(self, now: int, log_start_offset: int) -> None:
        """Drop trimmed jobs and make due ones available; called before any other change."""
        if trimmed := [*takewhile(lambda each: each < log_start_offset, self.open)]:
            for key, count in Counter(filter(None, map(self._remove, trimmed))).items():
                self._unblock(key, count)
        self.read_to = max(self.read_to, log_start_offset)
        if len(self._free) + self._later_count > 2 * len(self.open) + STALE_MAX:
            self._rebuild_heap()
        self.free_due_jobs(now)

    def free_due_jobs(self, now: int) -> None:
        """Make the jobs that are due by `now` available, and pop stale entries from `_later`."""
        find, free = self.open.get, self._free
        while self._times:
            at = self._times[0]
            offsets = self._later[at]
            if at <= now:
                for offset in offsets:
                    if (job := find(offset)) is not None and job.free_at == at:
                        heappush(free, offset)
                self._later_count -= len(offsets)
            else:
                while offsets:
                    if (job := find(offsets[-1])) is not None and job.free_at == at:
                        return
                    offsets.pop()
                    self._later_count -= 1
            del self._later[heappop(self._times)]

    def _rebuild_heap(self) -> None:
        blocked = self._blocked_offsets()
        self._free, self._later = [], {}
        for offset, job in self.open.items():
            if offset not in blocked:
                self._later.setdefault(job.free_at, []).append(offset)
        self._later_count = len(self.open) - len(blocked)
        self._times = sorted(self._later)

    def load(self, rows: Iterable[tuple[int, OpenJob]]) -> None:
        """Add decoded jobs. They share equal values, as the jobs of one lease did before."""
        numbers: dict[int, int] = {}
        members: dict[str, str] = {}
        for offset, decoded in rows:
            job = msgspec.structs.replace(
                decoded,
                free_at=numbers.setdefault(decoded.free_at, decoded.free_at),
                lease=numbers.setdefault(decoded.lease, decoded.lease),
                member=members.setdefault(decoded.member, decoded.member),
                taken_at=numbers.setdefault(decoded.taken_at, decoded.taken_at),
            )
            if self._add(offset, job):
                self._defer(job.free_at, [offset])

    # ---- the order across partitions

    @property
    def ordered_key_count(self) -> int:
        """Number of this queue's keys that `turns` has too."""
        return len(self._lines) if self.turns is not None else 0

    def join(self, turns: Turns[JobQueue]) -> None:
        """Follow `turns`, which has this queue's jobs already."""
        self.turns = proxy(turns)  # it refers to this queue, and a cycle would be freed late
        self._held = set(filter(self._is_out_of_turn, self._lines))
        if self._held:
            self._rebuild_heap()

    def drop_turns(self) -> None:
        """Leave the order across partitions, and release all held jobs."""
        self.turns = None
        for offset, job in self.open.items():
            if job.turn:
                self.open[offset] = msgspec.structs.replace(job, turn=NO_TURN)
        for key in [*self._held]:
            self.release(key)

    def keyed_jobs(self) -> list[tuple[int, int]]:
        """Return the key and the turn of each open job that has a key."""
        return [(job.key, job.turn) for job in self.open.values() if job.key]

    def last_turn(self, key: int) -> int:
        """Return the turn of the newest open job of `key`; NO_TURN if it has none."""
        line = self._lines.get(key)
        return self.open[line[-1]].turn if line else NO_TURN

    def release(self, key: int) -> bool:
        """Stop holding the oldest job of `key`; return whether it was held."""
        if key not in self._held:
            return False
        self._held.remove(key)
        offset = self._lines[key][0]
        self._defer(self.open[offset].free_at, [offset])
        return True

    def _is_out_of_turn(self, key: int) -> bool:
        """Return whether the oldest job of `key` must wait for one in another partition."""
        if self.turns is None or self.turns.first(key) is self:
            return False
        return self.open[self._lines[key][0]].turn != NO_TURN

    def _is_key_scheduled(self, key: int, now: int) -> bool:
        """Return whether the job that the others of `key` wait for is delayed."""
        queue = self.turns.first(key) if self.turns is not None and key in self._held else self
        first = queue.open[queue._lines[key][0]]
        return not first.lease and first.free_at > now

    # ---- queries

    def unfinished(self, start: int, end: int) -> tuple[int, int, int] | None:
        """Return (start, end, count) of the unfinished offsets in `[start, end)`; None if none.

        Offsets that are not enqueued yet count as unfinished.
        """
        if self.done_to >= end:
            return None
        below = takewhile(lambda offset: offset < end, self.open)
        opened = [offset for offset in below if offset >= start]
        unread = range(max(start, self.read_to), end)
        if not (opened or unread):
            return None
        return (opened or unread)[0], (unread or opened)[-1] + 1, len(opened) + len(unread)

    def first_waiting(self, now: int, log_start_offset: int) -> int:
        """Return the offset of the first job that is due or was tried, or else `read_to`.

        A job does not count while an earlier one with its key is scheduled for the future.
        """
        scheduled_keys = set()
        for offset, job in self.open.items():
            if offset < log_start_offset or job.key in scheduled_keys:
                continue
            if job.key in self._held and self._is_key_scheduled(job.key, now):
                continue
            if job.attempts or job.free_at <= now:
                return offset
            if job.key in self._long_lines:
                scheduled_keys.add(job.key)
        return self.read_to

    def busy_workers(self, now: int) -> Iterator[str]:
        """Yield the names of the workers that hold a job, possibly more than once."""
        for holder, offsets in self._leased.items():
            if any(self.open[offset].free_at > now for offset in offsets):
                yield member_of(holder)

    def _blocked_offsets(self) -> set[int]:
        lines = self._lines
        later = {offset for key in self._long_lines for offset in islice(lines[key], 1, None)}
        return later.union(lines[key][0] for key in self._held)

    def lag(self, next_offset: int, now: int) -> int:
        """Return the number of records that are due but not assigned to a worker.

        Jobs that are blocked by a delayed job with the same key do not count.
        """
        counted = self._count(now)
        return max(0, next_offset - counted.read_to) + counted.waiting

    def counts(self, now: int) -> JobCounts:
        """Count the jobs by state. Counts of a long backlog may be a few seconds old."""
        return self._count(now).counts

    def _count(self, now: int) -> _CachedCounts:
        if self._counted is not None and now < self._counted.until:
            return self._counted
        counts = self._count_states(now)
        waiting = counts.free
        for key in self._long_lines | self._held:
            if not self._is_key_scheduled(key, now):
                for offset in islice(self._lines[key], key not in self._held, None):
                    waiting += self.open[offset].free_at <= now
        work = counts.free + counts.blocked
        until = now + work // COUNTED_PER_MS if work > COUNTED_AT_ONCE else 0
        self._counted = _CachedCounts(counts, waiting, self.read_to, until)
        return self._counted

    def _count_states(self, now: int) -> JobCounts:
        """Count the jobs by state, in time proportional to the free and blocked jobs only."""
        free = self._available_jobs(now)
        taken = self._leased_count and self._leased_count - len([1 for job in free if job.lease])
        blocked = len(self._held) + sum(len(self._lines[key]) - 1 for key in self._long_lines)
        delayed = len(self.open) - len(free) - taken - blocked
        return JobCounts(len(free), taken, delayed, blocked)

    def _available_jobs(self, now: int) -> list[OpenJob]:
        """Return the jobs that are due and not blocked."""
        due, heads, many = self._free.copy(), [0], len(self.open) // 8
        while heads and len(due) <= many:
            at = heads.pop()
            if at < len(self._times) and self._times[at] <= now:
                due += self._later[self._times[at]]
                heads += (2 * at + 1, 2 * at + 2)
        if len(due) > many:  # a scan is faster than so many look-ups
            blocked = self._blocked_offsets()
            return [
                job for at, job in self.open.items() if job.free_at <= now and at not in blocked
            ]
        found = map(self.open.get, set(due))
        return [job for job in found if job is not None and job.free_at <= now]

    def describe(self, now: int, first: int, count: int) -> list[JobInfo]:
        """Describe up to `count` open jobs from offset `first` on."""
        blocked = self._blocked_offsets()
        rows = ((offset, job) for offset, job in self.open.items() if offset >= first)
        return [
            JobInfo(
                offset,
                _state_of(job, now, is_blocked=offset in blocked),
                job.attempts,
                member_of(job.member) or None,
                max(0, job.free_at - now),
                job.taken_at or None if job.free_at > now else None,
            )
            for offset, job in islice(rows, count)
        ]


def _attempts_of(job: OpenJob) -> tuple[int, int]:
    """Return a job's attempt count and `doubt` value for the assignment that starts now."""
    if not job.lease:  # its last worker gave it back, if there was one
        return job.attempts + 1, job.doubt
    if not job.is_begun:
        return job.attempts, job.doubt or UNCOUNTED
    # A job known to have crashed one worker probably crashed the previous one too: count both.
    return job.attempts + 1 + (job.doubt == UNCOUNTED), COUNTED


def time_after(now: int, delay_ms: int) -> int:
    return min(now + delay_ms, NUMBER_MAX)


def _state_of(job: OpenJob, now: int, *, is_blocked: bool) -> str:
    if is_blocked:
        return "blocked"
    if job.free_at <= now:
        return "free"
    return "taken" if job.lease else "delayed"
