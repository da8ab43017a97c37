"""Job queue requests on the leader: workers' reports, handing out jobs, and dead letters.

A record that has used up its attempts becomes a dead letter: one Raft entry appends it to another
stream and marks it done. That happens when its worker reports a failure, or when it would be handed
out again because its worker timed out.

A job must not lose an attempt with a response. Until that is written, the request renews the job's
lease, and releases the job if it fails. Afterwards only the worker knows: a retry of a poll first
releases the jobs of its earlier attempts, and any request those of the polls that it has abandoned.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from cute_logger.common.dead_letters import (
    ERROR_CHARS_MAX,
    GROUP,
    HEADERS,
    JOB_OFFSET,
    ORIGIN,
    OTHER_GROUPS,
)
from cute_logger.common.headers import from_stored, to_mapping, to_pairs, to_stored
from cute_logger.common.moments import NOT_BEFORE, due_header, due_ms, is_not_before
from cute_logger.common.units import MiB
from cute_logger.replication.api.decoder import headers_weight
from cute_logger.replication.api.jobs import only_report, untried, without_report
from cute_logger.replication.errors import (
    BeyondHighWatermark,
    DiskFull,
    LeaseLost,
    OffsetTrimmed,
    Refused,
    ReplicationError,
    UnknownStream,
    Unreadable,
)
from cute_logger.replication.model.types import (
    Append,
    DoneJobs,
    LeasedJobs,
    Receipt,
    ReturnedJobs,
    TakenJobs,
    Transaction,
    WorkerRequest,
)
from cute_logger.replication.replica import Replica
from cute_logger.replication.streams.search.parts import size_of
from cute_logger.storage.batches.record import Record, StoredRecord, encode_records, record_size

from ..admission.access import Caller
from ..budgets import SMALL_BYTES, TURN_S_MAX, NoRoom
from ..context import Context
from ..names import checked_stream
from ..page_budget import PageBudget
from ..problems import Problem, invalid
from .compression import compress_append
from .lease_renewal import LeaseRenewal
from .letter_origins import is_origin_trusted, unverified_origin

logger = logging.getLogger(__name__)

T_co = TypeVar("T_co", covariant=True)

CONFIRM_S: Final = 1.0
"""Timeout of the read barrier that confirms that a stream does not exist."""
BYTES_MAX: Final = 1 * MiB
"""Maximum size of the records in one response to a worker, in bytes."""
STREAM_ID: Final = "cute-stream-id"
"""Header with the source stream's id, present only in a *notice*.

A notice is a dead letter that refers to the original record instead of copying it, because the
dead-letter stream refused the copy. The id detects a recreated source stream.
"""
NOTICE_KEY_MAX: Final = 1_000
"""Longest record key, in bytes, that is copied into a notice (see STREAM_ID)."""
AGAIN_MS: Final = 60_000
"""Delay before a job is retried if its dead letter could not be written."""
SHORT_TTL_MS: Final = 16_000
"""Duration below which a lease may expire before the client retries a poll without a response."""
HEAD_START_S: Final = 0.05
"""Time in which other workers may take released jobs: their holder may lose every response."""
_GROUPS_NAMED: Final = 10
_MARKING: Final = 4
"""Number of passes over the headers to add or remove dead-letter headers, for cost estimates."""


class FailedJobs(NamedTuple):
    jobs: LeasedJobs
    delay_ms: int
    error: str


class DeadLetters(NamedTuple):
    stream: str
    attempts: int
    """Attempts after which a record becomes a dead letter."""


class Polls(NamedTuple):
    """The polls that a request names (`replication/model/polls.py`)."""

    has_id: bool
    """True if the request is a poll itself."""
    is_retry: bool
    """True if it is a poll that has replaced earlier attempts."""
    abandoned: list[str]
    """Holders for the polls whose responses the worker will never use."""


@dataclass(frozen=True, slots=True)
class AssignedJobs:
    taken: TakenJobs
    records: Sequence[StoredRecord]
    """The jobs' records, except those that were removed from the stream."""
    held_bytes: int
    """Bytes of the response budget that the records hold."""
    is_ahead: bool
    """True if the jobs were taken ahead, although the worker did not ask for that."""


class Recipient(Protocol[T_co]):
    """The connection on which a worker, or its follower, waits for the response."""

    @property
    def is_short_of_room(self) -> bool:
        """Whether a large response would now be refused."""

    async def deliver(self, call: WorkerCall[Any], assigned: AssignedJobs) -> T_co:
        """Write the response. Raises NoRoom or ConnectionResetError if it has written nothing."""


class WorkerCall[T]:
    """One worker request, on the leader.

    Applies the worker's reports, hands out new jobs, and turns jobs without attempts left into dead
    letters. The jobs' state is replicated; this object holds only the request's parameters.
    """

    def __init__(
        self,
        context: Context,
        work: WorkerRequest,
        dead_letters: DeadLetters | None,
        polls: Polls,
        recipient: Recipient[T],
        timeout_s: float,
    ) -> None:
        self._context = context
        self._replica = context.live_replica()
        self._work = work
        self._dead_letters = dead_letters
        self._polls = polls
        self._recipient = recipient
        self._timeout_s = timeout_s

    async def run(self, failed: Sequence[FailedJobs], wait_s: float) -> T:
        """Apply the worker's reports, and deliver records, waiting up to `wait_s` for the first.

        Every report is safe to repeat. Raises what `Jobs.report_and_take` and the recipient raise;
        UnknownStream, also for the stream of dead letters; Problem `throttled`.
        """
        await self._replica.jobs.catch_up(self._timeout_s)
        try:
            self._find_streams()
        except UnknownStream:
            # This node may have been replaced as the leader, and the stream created since.
            await self._replica.reads.barrier(timeout_s=min(self._timeout_s, CONFIRM_S))
            self._find_streams()
        if self._dead_letters is not None:  # the worker is back before its jobs time out
            for_ms = int(wait_s * 1000) + self._work.ttl_ms
            self._replica.jobs.retain_dead_letter_stream(self._dead_letters.stream, for_ms)
            await self._replica.dead_letters.register(self._dead_letters.stream, self._timeout_s)
        deadline = asyncio.get_running_loop().time() + wait_s
        await self._release_undelivered()
        returned = [*self._work.returned]
        for each in failed:
            returned += await self._dead_letter_exhausted(each)
        work, lost = replace(self._work, returned=returned), list[int]()
        if self._may_take_ahead(work) and self._may_expire_undelivered():
            work = replace(work, is_ahead=True)
        try:
            return await self._take(work, lost, deadline)
        except NoRoom as refusal:
            size = refusal.size
        if deadline - asyncio.get_running_loop().time() < TURN_S_MAX:
            raise NoRoom(size, self._context.responses)
        again = partial(self._take, without_report(work), lost, deadline)
        return await self._context.responses.retry_briefly(size, again)

    async def _take(self, work: WorkerRequest, lost: list[int], deadline: float) -> T:
        """Apply the reports in `work`, and deliver jobs; add the offsets of lost ones to `lost`."""

        async def report_and_take() -> TakenJobs:
            left_s = max(0.0, deadline - asyncio.get_running_loop().time())
            taken = await self._replica.jobs.report_and_take(
                work, wait_s=left_s, timeout_s=self._timeout_s
            )
            lost.extend(taken.lost)
            return replace(taken, lost=lost)

        while True:
            taken = await report_and_take()
            if self._may_take_ahead(work) and self._has_job_at_risk(taken):
                work = replace(without_report(work), returned=[untried(taken)], is_ahead=True)
                taken = await self._run_or_return(taken, report_and_take)
            if not taken.jobs:
                return await self._recipient.deliver(self, AssignedJobs(taken, [], 0, False))
            is_ahead = work.is_ahead != self._work.is_ahead
            response = await self._run_or_return(taken, partial(self._deliver, taken, is_ahead))
            if response is not None:
                return response
            # All of them are gone or dead letters: there may be more.
            work = without_report(work)

    async def _release_undelivered(self) -> None:
        """Release the jobs of abandoned polls, and of this poll's earlier attempts."""
        holders = [*self._polls.abandoned]
        if self._polls.is_retry:
            holders.append(self._work.member)
        if not holders:
            return
        self._replica.jobs.abandon(self._work, self._polls.abandoned)
        has_released = await self._replica.jobs.release(self._work, holders, self._timeout_s)
        if has_released and self._work.take:
            await asyncio.sleep(HEAD_START_S)

    def _may_take_ahead(self, work: WorkerRequest) -> bool:
        """Return whether the worker can be made to confirm its jobs before their attempts count.

        That costs a round trip, but saves the attempt if the release comes too late.
        """
        return self._polls.has_id and self._dead_letters is not None and not work.is_ahead

    def _may_expire_undelivered(self) -> bool:
        has_lost_responses = self._polls.is_retry or bool(self._polls.abandoned)
        return has_lost_responses or self._work.ttl_ms < SHORT_TTL_MS

    def _has_job_at_risk(self, taken: TakenJobs) -> bool:
        """Return whether a job has already lost a lease, or is in its last attempt."""
        assert self._dead_letters is not None
        limit = self._dead_letters.attempts
        return bool(taken.suspects) or any(attempt == limit for _, attempt in taken.jobs)

    def _find_streams(self) -> None:
        self._replica.reads.find(self._work.stream)
        if self._dead_letters is not None:
            self._replica.reads.find(self._dead_letters.stream)

    async def _dead_letter_exhausted(self, failed: FailedJobs) -> list[ReturnedJobs]:
        """Make dead letters of failed jobs without attempts left; return the jobs to try again."""
        lease, offsets = failed.jobs.lease, failed.jobs.offsets
        stuck: list[int] = []
        if self._dead_letters is not None:
            attempts = self._replica.jobs.attempts(self._work.group, self._work.stream, failed.jobs)
            limit = self._dead_letters.attempts
            over = [offset for offset, count in attempts.items() if count >= limit]
            stuck = await self._make_dead_letters(
                self._dead_letters, LeasedJobs(lease, over), failed.error
            )
        return [
            ReturnedJobs(lease, stuck, AGAIN_MS, is_tried=False),
            ReturnedJobs(lease, offsets, failed.delay_ms, is_tried=True),
        ]

    async def _run_or_return[R](self, taken: TakenJobs, step: Callable[[], Awaitable[R]]) -> R:
        """Keep the lease on `taken` while `step` runs; if that fails, release the jobs untried.

        An unexpected error may be a job's own, and costs the attempt, so that the job ends.
        """
        renewal = LeaseRenewal(self._replica.jobs, self._work, taken)
        try:
            return await step()
        except Unreadable:
            self._submit_return(untried(taken, self._work.ttl_ms))  # later jobs go first meanwhile
            raise
        except ReplicationError:
            self._submit_return(untried(taken))  # waiting for it might double the timeout
            raise
        except (NoRoom, ConnectionResetError, asyncio.CancelledError) as error:
            error.__traceback__ = None  # it refers to the records, which no longer count
            await self._return_before_ending(taken, is_refusal=isinstance(error, NoRoom))
            raise
        finally:
            renewal.stop()

    async def _return_before_ending(self, taken: TakenJobs, *, is_refusal: bool) -> None:
        """Release the jobs. A refusal promises that, so it gives way to an error here."""
        jobs = untried(taken)
        try:
            await self.return_undelivered(jobs.lease, jobs.offsets)
        except (ReplicationError, asyncio.CancelledError) as error:
            self._submit_return(jobs)
            if is_refusal or isinstance(error, asyncio.CancelledError):
                raise

    def _submit_return(self, jobs: ReturnedJobs) -> None:
        self._replica.jobs.submit_report(replace(only_report(self._work), returned=[jobs]))

    async def _deliver(self, taken: TakenJobs, is_ahead: bool) -> T | None:
        """Read the records of the taken jobs, and write the response; None if no job is left.

        Jobs with no attempts left become dead letters. Those beyond the response's size are
        released; while room is short, that is the size of a small response.
        """
        lease = taken.lease or 0
        jobs, stuck = await self._without_exhausted(lease, taken.jobs)
        offsets = [offset for offset, _ in jobs]
        bytes_max = SMALL_BYTES if self._recipient.is_short_of_room else BYTES_MAX
        records, count = await self._replica.jobs.records(self._work.stream, offsets, bytes_max)
        found = {record.offset for record in records}
        gone = [offset for offset in offsets[:count] if offset not in found]
        self._replica.jobs.report_missing(self._work.group, self._work.stream, gone)
        timeless, size = await self._replica.reads.decoder.run(
            headers_weight(records), partial(_parse_due_times, records)
        )
        if timeless:
            found.difference_update(timeless)
            records = [record for record in records if record.offset in found]
            stuck += await self._reject_bad_times(lease, timeless)
        # The recipient can cut the response down to its first job.
        is_small = bool(records) and size_of(records[0]) <= SMALL_BYTES
        budget = PageBudget(self._context, is_small)
        try:
            budget.hold(size)
        except NoRoom:
            del records  # they are not counted
            await self._report_jobs(lease, gone, [], stuck)
            raise
        try:
            await self._report_jobs(lease, gone, offsets[count:], stuck)
            if not records:
                return None
            assigned = AssignedJobs(replace(taken, jobs=jobs), records, budget.held_bytes, is_ahead)
            return await self._recipient.deliver(self, assigned)
        finally:
            budget.release()

    async def _without_exhausted(
        self, lease: int, jobs: list[tuple[int, int]]
    ) -> tuple[list[tuple[int, int]], list[int]]:
        """Make dead letters of the taken jobs that have no attempts left.

        Returns the other jobs, and the offsets that could not become dead letters.
        """
        if self._dead_letters is None:
            return jobs, []
        limit = self._dead_letters.attempts
        over = LeasedJobs(lease, [offset for offset, attempt in jobs if attempt > limit])
        stuck = await self._make_dead_letters(self._dead_letters, over, "its worker fell silent")
        return [(offset, attempt) for offset, attempt in jobs if attempt <= limit], stuck

    async def return_undelivered(self, lease: int, offsets: list[int]) -> None:
        """Release jobs that were assigned, but will not be sent; their attempt does not count."""
        await self._report_jobs(lease, [], offsets, [])

    async def _reject_bad_times(self, lease: int, offsets: list[int]) -> list[int]:
        """Make dead letters of records whose `cute-not-before` is not a valid time.

        Returns the offsets that have to wait instead: all of them without a stream for dead
        letters.
        """
        extra = {"stream": self._work.stream, "group": self._work.group, "offsets": offsets[:10]}
        logger.warning(
            "jobs in %s have an invalid cute-not-before header", self._work.stream, extra=extra
        )
        if self._dead_letters is None:
            return offsets
        policy = self._dead_letters._replace(attempts=0)
        error = f"{NOT_BEFORE} is no time: ms since the epoch, or ISO 8601 with a zone"
        return await self._make_dead_letters(policy, LeasedJobs(lease, offsets), error)

    async def _report_jobs(
        self, lease: int, gone: list[int], surplus: list[int], stuck: list[int]
    ) -> None:
        """Report the taken jobs that will not be delivered to the worker.

        Jobs in `gone` are marked done. Those in `surplus` are released immediately, and those in
        `stuck` after `AGAIN_MS`.
        """
        if not (gone or surplus or stuck):
            return
        returned = [
            ReturnedJobs(lease, surplus, 0, is_tried=False),
            ReturnedJobs(lease, stuck, AGAIN_MS, is_tried=False),
        ]
        done = [LeasedJobs(lease, gone)]
        work = replace(only_report(self._work), done=done, returned=returned)
        await self._replica.jobs.report_and_take(work, wait_s=0.0, timeout_s=self._timeout_s)

    async def _make_dead_letters(self, to: DeadLetters, jobs: LeasedJobs, error: str) -> list[int]:
        """Turn jobs into dead letters; return the offsets for which that failed.

        If the dead-letter stream refuses a record, a notice that refers to it is written instead.
        """
        stream, stuck, is_singly = self._work.stream, list[int](), False
        refused: str | None = None
        """The error for which the next record is replaced by a notice; None to copy the record."""
        calls, decoder = self._replica.jobs, self._replica.reads.decoder
        while left := [
            offset
            for offset in calls.attempts(self._work.group, stream, jobs)
            if offset not in stuck
        ]:
            records, count = await calls.records(stream, left[:1] if is_singly else left, BYTES_MAX)
            done = DoneJobs(self._work.group, stream, jobs.lease, left[:count])
            if refused is None:
                marked = (self._dead_letter(record, to.attempts, error) for record in records)
                letters = await decoder.run(
                    _MARKING * headers_weight(records), partial(list, marked)
                )
            else:
                letters = [
                    self._dead_letter_reference(record, to.attempts, error, refused)
                    for record in records
                ]
            appends = [await _build_append(self._context, to.stream, letters)] if records else []
            transaction = Transaction(appends, [], None, [done])
            try:
                await self._replica.groups.transact(transaction, timeout_s=self._timeout_s)
            except LeaseLost:
                refused = None  # another worker has taken one of them: check again
            except DiskFull:
                return stuck + left  # the other jobs may make room
            except Refused as refusal:
                if refusal.retriable:
                    raise
                why = str(refusal)
                extra = {"stream": to.stream, "of": stream, "offset": left[0], "why": why}
                if refused is not None:
                    stuck += left[:1]
                    logger.warning(
                        "stream %s refused a dead letter: %s", to.stream, why, extra=extra
                    )
                refused = why if count == 1 and refused is None else None
                is_singly = True  # the others may be accepted
            else:
                refused = None
                gone = sorted({*done.offsets} - {record.offset for record in records})
                calls.report_missing(self._work.group, stream, gone)
        return stuck

    def _dead_letter(self, record: StoredRecord, attempts: int, error: str) -> Record:
        return _with_dead_letter_headers(record, self._dead_letter_headers(record, attempts, error))

    def _dead_letter_headers(
        self, record: StoredRecord, attempts: int, error: str
    ) -> dict[str, str]:
        error = error[:ERROR_CHARS_MAX]
        texts = (self._work.stream, str(record.offset), self._work.group, str(attempts), error)
        return dict(zip(HEADERS, texts, strict=True))

    def _dead_letter_reference(
        self, record: StoredRecord, attempts: int, error: str, why: str
    ) -> Record:
        """Return a dead letter that refers to `record` instead of copying it.

        Its value is empty rather than null, so that it is not a tombstone.
        """
        stream = self._replica.reads.find(self._work.stream)
        error = f"{error[: ERROR_CHARS_MAX // 2]} (the record is not in here: {why})"
        marks = self._dead_letter_headers(record, attempts, error) | {STREAM_ID: stream.identity}
        return Record(
            b"", _notice_key(stream.name, record), to_stored(to_mapping([*marks.items()]))
        )


def _notice_key(stream: str, job: StoredRecord) -> bytes:
    if job.key and len(job.key) <= NOTICE_KEY_MAX:
        return job.key
    return f"{stream}/{job.offset}".encode()


async def resend_dead_letter(
    context: Context,
    caller: Caller,
    stream: str,
    offset: int,
    timeout_s: float,
    *,
    stream_id: str | None = None,
    if_open: bool = False,
    all_groups: bool = False,
) -> Receipt:
    """Append the record of the dead letter at `offset` to its original stream, on the leader.

    The dead letter stays, marked as resent. A retry appends nothing, for as long as that stream
    remembers idempotency keys; with `if_open` a later one raises ConditionFailed.

    Raises Problem `not_found`, `forbidden`, `invalid_request` if it is not a dead letter, may be
    forged, or would reach other groups without `all_groups`; and what reads and appends raise.
    """
    replica = context.live_replica()
    await replica.jobs.catch_up(timeout_s)
    found = replica.reads.find(stream, stream_id)
    letter = record = await _record_at(replica, stream, offset, found.identity)
    origin, source = letter.headers.get(ORIGIN), letter.headers.get(STREAM_ID)
    if origin is None:
        detail = f"not a dead letter: missing header {ORIGIN}"
        raise invalid("offset", detail, reason="not_dead_letter")
    origin = checked_stream("cute-stream", origin, writes=True).stored
    caller.check("write", stream=origin)
    if source is not None:
        record = await _record_at(replica, origin, _offset_in_notice(letter), source)
    calls = replica.dead_letters
    is_closed = if_open and calls.marks_of(found).state_of(offset) != "open"
    if not is_closed and calls.resend_receipt(found, offset, origin) is None:  # it would append
        is_trusted = await is_origin_trusted(context.access, caller, stream, origin)
        if not is_trusted and not await _has_job(replica, origin, letter):
            raise unverified_origin(stream, origin)
        if not all_groups:
            await _check_only_group(replica, caller, origin, letter.headers.get(GROUP))
    append = await _build_append(context, origin, [await _unmarked(replica, record)])
    return await calls.resend(found, offset, append, if_open=if_open, timeout_s=timeout_s)


async def _check_only_group(
    replica: Replica, caller: Caller, origin: str, group: str | None
) -> None:
    """Raise Problem `invalid_request` if any group but `group` would get a record in `origin`."""
    replica.reads.find(origin)
    if others := await replica.groups.receivers(origin) - {group}:
        first = heapq.nsmallest(_GROUPS_NAMED, others)
        names = [name for name in first if caller.may("read", stream=origin, group=name)]
        listed = ", ".join([*names, "…"] if len(names) < len(others) else names)
        detail = (
            f"other groups of {origin} would process the record again ({listed}). Rerun the job"
            " for its own group from the stream of letters, or accept that with all_groups"
        )
        raise Problem("invalid_request", detail, field="all_groups", reason=OTHER_GROUPS)


async def _has_job(replica: Replica, origin: str, letter: StoredRecord) -> bool:
    """Return whether `origin` has the job from which `letter` was made. Raises UnknownStream."""
    replica.reads.find(origin)
    try:
        offset = int(letter.headers.get(JOB_OFFSET, ""))
        job = await replica.reads.record_at(origin, offset) if offset >= 0 else None
    except ValueError, OffsetTrimmed, BeyondHighWatermark:
        return False
    if job is None:
        return False
    if STREAM_ID in letter.headers:  # a notice has only the job's key
        return letter.key == _notice_key(origin, job)
    return await _unmarked(replica, job) == await _unmarked(replica, letter)


async def _unmarked(replica: Replica, record: StoredRecord) -> Record:
    """Return the record as a resend appends it."""
    weight = _MARKING * headers_weight([record])
    return await replica.reads.decoder.run(weight, partial(_with_dead_letter_headers, record, {}))


async def dismiss_dead_letters(
    replica: Replica,
    stream: str,
    offsets: Sequence[int],
    timeout_s: float,
    *,
    stream_id: str | None,
    as_resent: bool,
) -> tuple[list[int], int]:
    """Mark dead letters, on the leader. Return those that now have the mark, and the Raft index.

    Removed records are skipped. Raises Problem `invalid_request`, and marks nothing, if another
    offset is not a dead letter's; and what reads and `DeadLetters.mark` raise.
    """
    await replica.jobs.catch_up(timeout_s)
    found = replica.reads.find(stream, stream_id)
    left, letters = sorted(set(offsets)), list[int]()
    if left and left[-1] >= found.next_offset:
        raise invalid("offsets", f"{stream} has no record at offset {left[-1]}")
    while left:
        records, count = await replica.jobs.records(stream, left, BYTES_MAX)
        for record in records:
            if ORIGIN not in record.headers:
                detail = f"offset {record.offset} is not a dead letter: missing header {ORIGIN}"
                raise invalid("offsets", detail, reason="not_dead_letter")
            letters.append(record.offset)
        left = left[count:]
    calls = replica.dead_letters
    index = await calls.mark(found, letters, is_resent=as_resent, timeout_s=timeout_s)
    marks, state = calls.marks_of(found), "resent" if as_resent else "dismissed"
    return [offset for offset in letters if marks.state_of(offset) == state], index


async def _record_at(replica: Replica, stream: str, offset: int, stream_id: str) -> StoredRecord:
    """Return the record at `offset`. Raises Problem `not_found`, and what reads raise."""
    record = await replica.reads.record_at(stream, offset, stream_id)
    if record is None:
        raise Problem("not_found", f"{stream} has no record at offset {offset}")
    return record


def _offset_in_notice(notice: StoredRecord) -> int:
    """Return the offset that a notice points to. Raises Problem `invalid_request`."""
    try:
        return int(notice.headers[JOB_OFFSET])
    except KeyError, ValueError:
        raise invalid("offset", f"the record has no valid header {JOB_OFFSET}") from None


def _with_dead_letter_headers(record: StoredRecord, marks: Mapping[str, str]) -> Record:
    """Return the record with `marks` in place of any dead-letter and `cute-not-before` headers."""
    pairs = to_pairs(from_stored(record.headers))
    own = [
        pair
        for pair in pairs
        if pair[0] not in (*HEADERS, STREAM_ID) and not is_not_before(pair[0])
    ]
    headers = to_stored(to_mapping([*own, *marks.items()]))
    return Record(record.value, record.key, headers)


async def _build_append(context: Context, stream: str, records: Sequence[Record]) -> Append:
    def pack() -> Append:
        keyless = sum(record.key is None for record in records)
        largest = max(map(record_size, records))
        return Append(stream, encode_records(records), len(records), largest, keyless=keyless)

    append = await context.live_replica().reads.decoder.run(headers_weight(records), pack)
    return await compress_append(context.stream_config(stream), append)


def _parse_due_times(records: Sequence[StoredRecord]) -> tuple[list[int], int]:
    """Return the offsets of records with an invalid `cute-not-before`, and the others' size."""
    timeless, size = [], 0
    for record in records:
        if _has_valid_due_time(record):
            size += size_of(record)
        else:
            timeless.append(record.offset)
    return timeless, size


def _has_valid_due_time(record: StoredRecord) -> bool:
    """Return whether the record's `cute-not-before` is absent or a valid time."""
    name = due_header(record.headers)
    try:
        return name is None or due_ms(record.headers[name]) >= 0
    except ValueError:
        return False
