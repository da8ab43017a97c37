"""Jobs: records that many workers of a group share, each record one worker's."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Annotated, Final, Generic, TypeAlias

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from ....replication.errors import UnknownGroup
from ....replication.open_jobs import JobInfo
from ....replication.types import JobsWork, LeasedJobs, ReturnedJobs
from ....storage.batches.record import StoredRecord
from ...requests.names import checked_name
from ...requests.problems import invalid
from ...requests.queries import Count, StreamQuery, WriteQuery
from ...requests.reads.freshness import find_or_catch_up, with_stream
from ...requests.reads.pages import R, TextRecord
from ...requests.writes.jobs import DeadLetters, Failed, WorkerCall, send_again
from ..answers import answer, deliver
from ..request import Request, reach_level, waiting
from .groups import TTL_MS_DEFAULT, TTL_MS_MAX, Member
from .reads import answered

TAKE_MAX: Final = 1_000
DELAY_MS_MAX: Final = 366 * 24 * 3600 * 1000

Offsets: TypeAlias = Annotated[list[Count], Meta(max_length=10_000)]
Delay: TypeAlias = Annotated[int, Meta(ge=0, le=DELAY_MS_MAX)]


class Leased(msgspec.Struct, forbid_unknown_fields=True):
    """Records that came with one answer."""

    lease: Count
    """As that answer had it."""
    offsets: Offsets
    """Of the records."""


class Failure(Leased, forbid_unknown_fields=True, omit_defaults=True):
    delay_ms: Delay = 0
    """Nobody gets them before."""
    error: str = ""
    """What a dead letter says of it, in its header `cute-error`; 500 characters."""


Parts: TypeAlias = Annotated[list[Leased], Meta(max_length=10_000)]


class WorkBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    take: Annotated[int, Meta(ge=0, le=TAKE_MAX)] = 0
    """How many records the worker wants, at most."""
    wait_ms: Annotated[int, Meta(ge=0, le=60_000)] = 0
    """Wait so long for one, but no longer than half of `timeout_ms`."""
    ahead: bool = False
    """The worker does not begin at once all that it takes: should it fall silent, only those count
    as tried that it had named in `begun`. It has to name `suspects` there before it begins them.
    """
    ttl_ms: Annotated[int, Meta(ge=1, le=TTL_MS_MAX)] = TTL_MS_DEFAULT
    """How long it has them to itself, and those in `kept`, from now."""
    member: Member | UnsetType = UNSET
    """Its name, for people to read."""
    done: Parts = []
    """It has finished these."""
    kept: Parts = []
    """It still works at these."""
    begun: Parts = []
    """Records taken `ahead` that the worker begins now, but for those in `lost` of the answer."""
    failed: Annotated[list[Failure], Meta(max_length=10_000)] = []
    """Others may try these."""
    returned: Parts = []
    """It did not begin with these: the attempt does not count."""
    attempts: Annotated[int, Meta(ge=1, le=1_000_000)] | UnsetType = UNSET
    """After so many a record becomes a dead letter; goes with `dead_letters`."""
    dead_letters: str | UnsetType = UNSET
    """The stream for these."""


class ResendBody(msgspec.Struct, forbid_unknown_fields=True):
    offset: Count
    """Offset of the dead letter in the stream that is named."""


class LeasedJob(msgspec.Struct, Generic[R], frozen=True, gc=False):
    attempt: int
    """1 the first time that it is handed out."""
    record: R
    """As a read has it."""


class Jobs(msgspec.Struct, Generic[R]):
    """What a worker gets."""

    lease: int | None
    """Say it with what became of these jobs; null: there are none."""
    expires_in_ms: int
    """Then others get them, unless they are done, or kept for longer."""
    jobs: Sequence[LeasedJob[R]]
    """Its own for now, in order of their offsets."""
    lost: list[int]
    """Records that are not its own any more: it had them for too long, and others got them."""
    offset: int
    """All records below it are done."""
    term: int
    index: int
    suspects: list[int] | UnsetType = UNSET
    """Offsets of the jobs with which a worker fell silent before. Missing while a node of an older
    build is a member, which does not know `ahead` and `begun`.
    """


class OpenJobs(msgspec.Struct):
    jobs: list[JobInfo]
    """In order of their offsets."""
    next_offset: int | None
    """Where to go on; null: there is nothing more."""


class OpenQuery(StreamQuery, frozen=True, kw_only=True):
    offset: Count = 0
    """Where to begin."""
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 100
    """Records at most."""


async def work_jobs(request: Request, query: WriteQuery, body: WorkBody) -> web.StreamResponse:
    """Say what became of records, and take more to work at.

    Each record is one worker's. If it is silent for `ttl_ms`, others get its records. Those of one
    key come in their order, one at a time; one with the header `cute-not-before` not before that
    time, in ms since the epoch. All that is said may be said again.
    """
    group, stream = request.names["group"], request.names["stream"]
    context, timeout_s = request.context, query.timeout_ms / 1000
    caller = request.caller
    work = JobsWork(
        group,
        stream,
        caller.name if isinstance(body.member, UnsetType) else body.member,
        body.take,
        body.ttl_ms,
        [LeasedJobs(each.lease, each.offsets) for each in body.done],
        [LeasedJobs(each.lease, each.offsets) for each in body.kept],
        [ReturnedJobs(each.lease, each.offsets, 0, is_tried=False) for each in body.returned],
        [LeasedJobs(each.lease, each.offsets) for each in body.begun],
        body.ahead,
    )
    dead_letters = _dead_letters(body, stream)
    if dead_letters is not None:
        caller.check("write", stream=dead_letters.stream)
    failed = [
        Failed(LeasedJobs(each.lease, each.offsets), each.delay_ms, each.error)
        for each in body.failed
    ]
    wait_s = min(body.wait_ms / 1000, timeout_s / 2) if body.take else 0.0
    with waiting(request) if wait_s else nullcontext():
        handed = await WorkerCall(context, work, dead_letters, timeout_s).run(failed, wait_s)
    try:
        taken, attempts = handed.taken, dict(handed.taken.jobs)
        records: Sequence[TextRecord | StoredRecord] = await answered(request, [*handed.records])
        jobs = [LeasedJob(attempts[record.offset], record) for record in records]
        response = answer(
            request,
            Jobs(
                taken.lease if jobs else None,
                taken.expires_in_ms,
                jobs,
                taken.lost,
                taken.offset,
                taken.term,
                taken.index,
                UNSET if taken.suspects is None else taken.suspects,
            ),
        )
        # Written out here: its bytes are counted until the client has them.
        await deliver(request, response)
    finally:
        context.answers.give_back(handed.held_bytes)
    return response


def _dead_letters(body: WorkBody, stream: str) -> DeadLetters | None:
    """Raises Problem `invalid_request`, `forbidden`."""
    attempts, name = body.attempts, body.dead_letters
    if isinstance(attempts, UnsetType) and isinstance(name, UnsetType):
        return None
    if isinstance(attempts, UnsetType):
        raise invalid("attempts", "this field is needed with dead_letters")
    if isinstance(name, UnsetType):
        raise invalid("dead_letters", "this field is needed with attempts: no record is dropped")
    if name == stream:
        raise invalid("dead_letters", "wanted another stream than that of the jobs")
    return DeadLetters(checked_name("dead_letters", name, writes=True), attempts)


async def resend(request: Request, query: WriteQuery, body: ResendBody) -> web.Response:
    """Send a dead letter again.

    Its record goes to the end of the stream that it came from, with its key and its own headers,
    and all groups there get it as a new one. The letter stays. The same again appends nothing: the
    receipt is the first one's, with `duplicate`.
    """
    receipt = await send_again(
        request.context,
        request.caller,
        request.names["stream"],
        body.offset,
        query.timeout_ms / 1000,
    )
    return answer(request, receipt)


async def list_jobs(request: Request, query: OpenQuery) -> web.Response:
    """List the records that are not done, as far as workers have come.

    That is: taken, delayed, or behind another one of their key.
    """
    group, stream = request.names["group"], request.names["stream"]
    await reach_level(request, query)
    context = request.context
    await with_stream(context, stream, query.stream_id)
    jobs = context.live_replica().jobs
    find = partial(jobs.open, group, stream, query.offset, query.limit + 1)
    found = await find_or_catch_up(context, find, UnknownGroup)
    next_offset = found[query.limit].offset if len(found) > query.limit else None
    return answer(request, OpenJobs(found[: query.limit], next_offset))
