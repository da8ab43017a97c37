"""Job queues: each record of a stream is delivered to one worker of a group."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from cute_logger.common.attempts import ATTEMPT_HEADER, Attempt
from cute_logger.common.removed_jobs import RemovedJobs
from cute_logger.replication.errors import OutcomeUnknown, UnknownGroup
from cute_logger.replication.model.open_jobs import JobInfo
from cute_logger.replication.model.polls import holder_of
from cute_logger.replication.model.types import LeasedJobs, ReturnedJobs, WorkerRequest

from ...requests.budgets import SMALL_BYTES
from ...requests.listings.body import ListingBody
from ...requests.names import checked_stream
from ...requests.nulls import Null, NullAsAbsent
from ...requests.problems import invalid
from ...requests.queries import Count, StreamQuery, WriteQuery
from ...requests.reads.freshness import find_or_catch_up, stream_or_catch_up
from ...requests.reads.pages import ResponseRecord
from ...requests.writes.jobs import (
    BYTES_MAX,
    AssignedJobs,
    DeadLetters,
    FailedJobs,
    Polls,
    WorkerCall,
)
from ..bodies import JSON, MSGPACK
from ..forwarded_jobs import SHORT_OF_ROOM, jobs_header
from ..leader_watch import MARGIN_S
from ..listings import ListingEncoder, respond_with_listing
from ..origin import FORWARDED
from ..request import Request, long_poll
from ..responses import check_room, encode_records, has_room, send, send_encoded
from .groups import TTL_MS_DEFAULT, TTL_MS_MAX, Member, with_public_stream
from .reads import records_for_response

TAKE_MAX: Final = 1_000
DELAY_MS_MAX: Final = 366 * 24 * 3600 * 1000
TOPIC_ADVICE: Final = (
    "jobs belong to one partition. Send a request for each; Python's `work` covers them all"
)

Offsets: TypeAlias = Annotated[list[Count], Meta(max_length=10_000)]
PollId: TypeAlias = Annotated[str, Meta(pattern="^[0-9A-Za-z_-]{8,64}$")]
Delay: TypeAlias = Annotated[int, Meta(ge=0, le=DELAY_MS_MAX)]


class Leased(msgspec.Struct, forbid_unknown_fields=True):
    """Jobs that were delivered in one response."""

    lease: Count
    """The `lease` of the response that delivered the jobs."""
    offsets: Offsets
    """Offsets of the jobs' records."""


class Failure(Leased, NullAsAbsent, forbid_unknown_fields=True, omit_defaults=True):
    delay_ms: Delay | Null = 0
    """Time before any worker gets the jobs again, in ms."""
    error: str | Null = ""
    """Text for the header `cute-error` of a dead letter; cut to 500 characters."""


Parts: TypeAlias = Annotated[list[Leased], Meta(max_length=10_000)]


class WorkBody(NullAsAbsent, forbid_unknown_fields=True, omit_defaults=True):
    take: Annotated[int, Meta(ge=0, le=TAKE_MAX)] | Null = 0
    """Maximum number of jobs to take."""
    wait_ms: Annotated[int, Meta(ge=0, le=60_000)] | Null = 0
    """Time to wait for a job, in ms; half of `timeout_ms` at most."""
    ahead: bool | Null = False
    """True if the worker prefetches jobs. If it then times out, only the jobs that it listed in
    `begun` count as attempted. It must list `suspects` there before it starts them."""
    ttl_ms: Annotated[int, Meta(ge=1, le=TTL_MS_MAX)] | Null = TTL_MS_DEFAULT
    """Time from now for which the worker owns the new jobs and those in `kept`, in ms."""
    member: Member | UnsetType | Null = UNSET
    """The worker's name, for display."""
    done: Parts | Null = msgspec.field(default_factory=list)
    """Jobs that the worker has finished."""
    kept: Parts | Null = msgspec.field(default_factory=list)
    """Jobs that the worker is still working on; their time is renewed."""
    begun: Parts | Null = msgspec.field(default_factory=list)
    """Jobs taken `ahead` that the worker begins now, except those that the response lists in
    `lost`."""
    failed: Annotated[list[Failure], Meta(max_length=10_000)] | Null = msgspec.field(
        default_factory=list
    )
    """Jobs that failed; any worker may try them again."""
    returned: Parts | Null = msgspec.field(default_factory=list)
    """Jobs that the worker gives back unstarted; the attempt does not count."""
    attempts: Annotated[int, Meta(ge=1, le=1_000_000)] | UnsetType | Null = UNSET
    """Attempts after which a record becomes a dead letter; needs `dead_letters`."""
    dead_letters: str | UnsetType | Null = UNSET
    """Name of the stream for dead letters; needs `attempts`. A topic gets them in its first
    partition."""
    poll: PollId | UnsetType | Null = UNSET
    """A new random id for this request, which `abandoned` can name later. A retry with a higher
    number in `Cute-Attempt` releases the jobs of the earlier attempts. The worker must obey the
    response's `ahead`."""
    abandoned: Annotated[list[PollId], Meta(max_length=100)] | Null = msgspec.field(
        default_factory=list
    )
    """The `poll` of each request by this `member` whose response it will never use. Those requests
    take no more jobs, and their jobs are released; the attempt does not count."""


class LeasedJob[R: ResponseRecord](msgspec.Struct, frozen=True, gc=False):
    attempt: int
    """Number of this attempt, from 1."""
    record: R
    """The job's record, as a read returns it."""


class Jobs[R: ResponseRecord](msgspec.Struct):
    """The response to a worker: its new jobs, and those that it has lost."""

    lease: int | None
    """Number of the lease, to send with the outcome of these jobs; null if there are none."""
    expires_in_ms: int
    """Time until other workers get these jobs, unless they are done or kept, in ms."""
    jobs: Sequence[LeasedJob[R]]
    """The jobs that the worker now owns, sorted by offset."""
    lost: list[int]
    """Offsets of jobs that the worker held for too long and that went to others."""
    offset: int
    """Offset below which all records are done."""
    term: int
    index: int
    suspects: list[int]
    """Offsets of the jobs whose previous worker timed out."""
    removed: list[RemovedJobs] | UnsetType = UNSET
    """Jobs whose records were removed before they were done; missing if there are none. Only one
    worker of the group gets each report."""
    ahead: bool | UnsetType = UNSET
    """True if the jobs of a request with `poll` were taken `ahead` without its asking; otherwise
    missing. The worker must list them in `begun` before it starts them."""


class OpenJobs(msgspec.Struct):
    jobs: list[JobInfo]
    """The open jobs, sorted by offset."""
    next_offset: int | None
    """The `offset` of the next page; null if there is none."""


class OpenQuery(StreamQuery, frozen=True, kw_only=True):
    offset: Count = 0
    """First offset to list."""
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 100
    """Maximum number of jobs to list."""


async def work_jobs(request: Request, query: WriteQuery, body: WorkBody) -> web.StreamResponse:
    """Report the outcome of jobs, and take new ones.

    Each record goes to one worker. If that worker does not report for `ttl_ms`, others get its
    records. Records with the same key are delivered in order, one at a time. A record with the
    header `cute-not-before` is not delivered before that time, in ms since the Unix epoch. Every
    report is safe to retry.
    """
    group, stream = request.match_info["group"], request.match_info["stream"]
    context, timeout_s = request.context, query.timeout_ms / 1000
    caller = request.caller
    member = caller.name if isinstance(body.member, UnsetType) else body.member
    holder = member
    if not isinstance(body.poll, UnsetType):
        holder = holder_of(member, body.poll, is_numbered=ATTEMPT_HEADER in request.headers)
    work = WorkerRequest(
        group,
        stream,
        holder,
        body.take,
        body.ttl_ms,
        [LeasedJobs(each.lease, each.offsets) for each in body.done],
        [LeasedJobs(each.lease, each.offsets) for each in body.kept],
        [ReturnedJobs(each.lease, each.offsets, 0, is_tried=False) for each in body.returned],
        [LeasedJobs(each.lease, each.offsets) for each in body.begun],
        body.ahead,
        request.target.is_bare,
    )
    dead_letters = _dead_letter_policy(body, stream)
    if dead_letters is not None:
        caller.check("write", stream=dead_letters.stream)
    failed = [
        FailedJobs(LeasedJobs(each.lease, each.offsets), each.delay_ms, each.error)
        for each in body.failed
    ]
    wait_s = min(body.wait_ms / 1000, timeout_s / 2) if body.take else 0.0
    polls = _polls(request, body, member)
    has_reports = any((body.done, body.kept, body.begun, body.failed, body.returned))
    recipient = _Recipient(request, timeout_s, has_reports=has_reports)
    call = WorkerCall(context, work, dead_letters, polls, recipient, timeout_s)
    with long_poll(request, kind="member") if wait_s else nullcontext():
        return await call.run(failed, wait_s)


def named_streams(request: Request, raw: bytes) -> list[str]:
    """Return the stream for dead letters in a worker's body, if it has one."""
    codec = msgspec.msgpack if request.content_type == MSGPACK else msgspec.json
    body = codec.decode(raw.removeprefix(BOM_UTF8), type=WorkBody)
    return [] if body.dead_letters is UNSET else [body.dead_letters]


class _Recipient:
    """The request of a worker, as a `WorkerCall` needs it."""

    def __init__(self, request: Request, timeout_s: float, *, has_reports: bool) -> None:
        self._request = request
        self._has_reports = has_reports
        self._is_forwarded = FORWARDED in request.headers
        self._is_follower_short = self._is_forwarded and SHORT_OF_ROOM in request.headers
        self._follower_waits_until = request.began + timeout_s + MARGIN_S

    @property
    def is_short_of_room(self) -> bool:
        responses = self._request.context.responses
        return self._is_follower_short or not responses.may_build(BYTES_MAX, BYTES_MAX)

    async def deliver(self, call: WorkerCall[Any], assigned: AssignedJobs) -> web.Response:
        """Send the response; without room for all jobs, with as many as a small one takes."""
        if assigned.records:
            self._check_in_time()
        elif not self._has_reports:  # otherwise they were applied, and the next request is refused
            self._request.context.check_not_topic(self._request.target, TOPIC_ADVICE)
        calls = self._request.context.live_replica().jobs
        described = await self._describe(assigned)
        try:
            return await self._send(call, described, assigned.held_bytes)
        except BaseException:
            if described.removed:
                stream = assigned.taken.stream
                calls.return_removal_reports(
                    [replace(report, stream=stream) for report in described.removed]
                )
            raise

    async def _send(
        self, call: WorkerCall[Any], described: Jobs[Any], held_bytes: int
    ) -> web.Response:
        request = self._request
        body = await encode_records(request, described, held_bytes)
        if not described.jobs and not described.removed:
            return send_encoded(request, body)
        has_reports = bool(described.removed)  # they do not wait for room
        if len(body) > SMALL_BYTES and not (has_reports or self._has_room(len(body), held_bytes)):
            body = await self._shorten(call, described, body)
        self._check_in_time()
        if len(body) <= SMALL_BYTES or not described.jobs:
            return send_encoded(request, body)
        if not has_reports:
            check_room(request, len(body), held_bytes)
        headers = {}
        if self._is_forwarded:
            offsets = [job.record.offset for job in described.jobs]
            headers = jobs_header(described.lease or 0, offsets, has_reports=has_reports)
        kind = MSGPACK if request.wants_msgpack else JSON
        response = web.Response(body=body, headers=headers, content_type=kind)
        send(request, response)
        return response

    def _check_in_time(self) -> None:
        """Raise OutcomeUnknown if a follower may hang up while the response is on its way."""
        if self._is_forwarded and perf_counter() > self._follower_waits_until:
            raise OutcomeUnknown("timed out reading the jobs")

    def _has_room(self, size: int, held_bytes: int) -> bool:
        return not self._is_follower_short and has_room(self._request, size, held_bytes)

    async def _describe(self, assigned: AssignedJobs) -> Jobs[Any]:
        request, taken = self._request, assigned.taken
        attempts = dict(taken.jobs)
        records = await records_for_response(request, [*assigned.records])
        jobs = [LeasedJob(attempts[record.offset], record) for record in records]
        calls = request.context.live_replica().jobs
        removed = calls.take_removal_reports(taken.group, taken.stream)
        return Jobs(
            taken.lease if jobs else None,
            taken.expires_in_ms,
            jobs,
            taken.lost,
            taken.offset,
            taken.term,
            taken.index,
            taken.suspects,
            [with_public_stream(request, report) for report in removed] or UNSET,
            assigned.is_ahead or UNSET,
        )

    async def _shorten(self, call: WorkerCall[Any], described: Jobs[Any], body: bytes) -> bytes:
        """Release the last jobs, until the response is small or has only one; return its body."""
        jobs = described.jobs
        while len(body) > SMALL_BYTES and (count := len(described.jobs)) > 1:
            described.jobs = jobs[: max(1, count * SMALL_BYTES // len(body))]
            body = await encode_records(self._request, described, len(body))
        rest = [job.record.offset for job in jobs[len(described.jobs) :]]
        await call.return_undelivered(described.lease or 0, rest)
        return body


def _polls(request: Request, body: WorkBody, member: str) -> Polls:
    has_id = body.poll is not UNSET
    attempt = request.headers.get(ATTEMPT_HEADER)
    is_retry = has_id and attempt is not None and Attempt.parse(attempt).number > 1
    abandoned = [
        holder_of(member, poll, is_numbered=is_numbered)
        for poll in body.abandoned
        for is_numbered in (True, False)
    ]
    return Polls(has_id, is_retry, abandoned)


def _dead_letter_policy(body: WorkBody, stream: str) -> DeadLetters | None:
    """Return the body's policy for dead letters. Raises Problem `invalid_request`, `forbidden`."""
    attempts, name = body.attempts, body.dead_letters
    if isinstance(attempts, UnsetType) and isinstance(name, UnsetType):
        return None
    if isinstance(attempts, UnsetType):
        raise invalid("attempts", "required with dead_letters")
    if isinstance(name, UnsetType):
        raise invalid("dead_letters", "required with attempts, so that no record is dropped")
    name = checked_stream("dead_letters", name, writes=True).stored
    if name == stream:
        raise invalid("dead_letters", "must differ from the stream that holds the jobs")
    return DeadLetters(name, attempts)


async def list_jobs(request: Request, query: OpenQuery) -> web.StreamResponse:
    """List the open jobs of a group in a stream.

    These are the records that workers have reached and not finished: taken, delayed, or blocked by
    an earlier record with the same key.
    """
    group, stream = request.match_info["group"], request.match_info["stream"]
    context = request.context
    await stream_or_catch_up(context, stream, query.stream_id)
    replica = context.live_replica()
    await find_or_catch_up(context, partial(replica.groups.check_exists, group), UnknownGroup)

    async def build(encoder: ListingEncoder) -> ListingBody:
        replica.reads.find(stream, query.stream_id)  # it may have been replaced meanwhile
        found = replica.jobs.open(group, stream, query.offset, query.limit + 1)
        next_offset = found[query.limit].offset if len(found) > query.limit else None
        return encoder.fields(**msgspec.structs.asdict(OpenJobs(found[: query.limit], next_offset)))

    selection = group, stream, query.stream_id, query.offset, query.limit
    return await respond_with_listing(request, build, selection)
