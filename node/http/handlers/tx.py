"""Transactions: appends, commits and jobs that are applied atomically."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from cute_logger.common.partitions import topic_of
from cute_logger.common.transactions import COMMITS_MAX, OLDER_COMMITS_MAX
from cute_logger.replication import levels
from cute_logger.replication.model.types import (
    Append,
    DoneJobs,
    OffsetCommit,
    Transaction,
    TransactionReceipt,
)

from ....common.partitions import part_place
from ...requests.admission.access import Caller
from ...requests.names import checked_name, checked_position
from ...requests.nulls import Null, NullAsAbsent
from ...requests.problems import Problem, invalid
from ...requests.queries import Count, WriteQuery
from ...requests.writes.key_routing import transact_routed
from ...stream_settings import RECORDS_MAX
from ..bodies import MSGPACK, end_work
from ..body_counts import PARTS_MAX
from ..request import Request
from ..responses import respond
from .groups import LeaseNumber, Metadata, lease_number, with_public_stream
from .records import (
    JsonAppend,
    MsgpackAppend,
    idempotency_key,
    packed_append,
)


class JsonPart(JsonAppend, kw_only=True):
    stream: str


class MsgpackPart(MsgpackAppend, kw_only=True):
    stream: str


class CommitPart(NullAsAbsent, forbid_unknown_fields=True, omit_defaults=True):
    group: str
    stream: str
    offset: Count
    """Offset below which all records are done."""
    lease: LeaseNumber = UNSET
    stream_id: str | None = None
    metadata: Metadata | Null = ""
    """Text to keep with the offset."""


class JobsPart(msgspec.Struct, forbid_unknown_fields=True):
    """Jobs that the transaction finishes; it is refused if the worker has lost one of them."""

    group: str
    stream: str
    lease: Count
    """The `lease` of the response that delivered the jobs."""
    offsets: Annotated[list[Count], Meta(max_length=10_000)]
    """Offsets of the jobs' records."""


class TxBody(NullAsAbsent, forbid_unknown_fields=True, kw_only=True):
    commits: Annotated[list[CommitPart], Meta(max_length=COMMITS_MAX)] | UnsetType | Null = UNSET
    """Offsets to commit."""
    jobs: Annotated[list[JobsPart], Meta(max_length=PARTS_MAX)] | UnsetType | Null = UNSET
    """Jobs to finish."""


class JsonTx(TxBody, kw_only=True):
    appends: Annotated[list[JsonPart], Meta(max_length=PARTS_MAX)] | UnsetType | Null = UNSET
    """Batches to append, each to its stream."""


class MsgpackTx(TxBody, kw_only=True):
    appends: Annotated[list[MsgpackPart], Meta(max_length=PARTS_MAX)] | UnsetType | Null = UNSET
    """Batches to append, each to its stream."""


class _PartOutline(msgspec.Struct, gc=False):
    stream: str


class _Outline(msgspec.Struct):
    appends: Annotated[list[_PartOutline], Meta(max_length=PARTS_MAX)] | None = None


def appended_streams(request: Request) -> list[str]:
    """Return the stream of each append; none if the body is malformed or was not read.

    The records are skipped, so a follower can afford this for a body that it forwards.
    """
    raw = request.body or b""
    try:
        if request.content_type == MSGPACK:
            outline = msgspec.msgpack.decode(raw, type=_Outline)
        else:
            outline = msgspec.json.decode(raw.removeprefix(BOM_UTF8), type=_Outline)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return []
    return [part.stream for part in outline.appends or ()]


class _NamedParts(_Outline):
    commits: Annotated[list[_PartOutline], Meta(max_length=COMMITS_MAX)] | None = None
    jobs: Annotated[list[_PartOutline], Meta(max_length=PARTS_MAX)] | None = None


def named_streams(request: Request, raw: bytes) -> list[str]:
    """Return the stream of each part of a transaction's body."""
    codec = msgspec.msgpack if request.content_type == MSGPACK else msgspec.json
    body = codec.decode(raw.removeprefix(BOM_UTF8), type=_NamedParts)
    kinds = body.appends, body.commits, body.jobs
    return [part.stream for parts in kinds for part in parts or ()]


def requested_streams(request: Request) -> list[str]:
    """Return each stream that a transaction appends to, once and without its partition."""
    return sorted(set(map(topic_of, appended_streams(request))))


async def transact(request: Request, query: WriteQuery, body: JsonTx | MsgpackTx) -> web.Response:
    """Append to streams, commit offsets and finish jobs, all or nothing.

    A refusal names the `part` that caused it. An append to a topic is split by key, and has a
    receipt for each partition that gets records.
    """
    key = idempotency_key(request)
    context = request.context
    parts: Sequence[JsonPart | MsgpackPart] = (
        () if isinstance(body.appends, UnsetType) else body.appends
    )
    commits = () if isinstance(body.commits, UnsetType) else body.commits
    jobs = () if isinstance(body.jobs, UnsetType) else body.jobs
    if not parts and not commits and not jobs:
        raise invalid("body", "a transaction requires at least one append, commit or job")
    _check_record_count(parts)
    _check_access(request.caller, parts, commits, jobs)
    _check_commit_count(request, len(commits))
    appends = [await _build_append(request, part, at) for at, part in enumerate(parts)]
    transaction = Transaction(
        appends,
        _build_commits(request, commits),
        key,
        _build_jobs(request, jobs),
        _bare_positions(request, commits=commits, jobs=jobs),
    )
    receipt = await transact_routed(
        context, transaction, query.timeout_ms / 1000, partial(end_work, request)
    )
    return respond(request, _with_public_names(request, receipt))


def _bare_positions(
    request: Request, **lists: Sequence[CommitPart | JobsPart]
) -> dict[tuple[str, int], str]:
    return {
        (name, at): part.stream
        for name, parts in lists.items()
        for at, part in enumerate(parts)
        if request.resolve(part.stream, part_place(name, at)).is_bare
    }


def _with_public_names(request: Request, receipt: TransactionReceipt) -> TransactionReceipt:
    return replace(
        receipt,
        appends=[*map(request.context.with_public_name, receipt.appends)],
        commits=[with_public_stream(request, commit) for commit in receipt.commits],
    )


def _check_access(
    caller: Caller,
    appends: Sequence[JsonPart | MsgpackPart],
    commits: Sequence[CommitPart],
    jobs: Sequence[JobsPart],
) -> None:
    """Check the caller's permissions for the whole transaction before validating any part.

    Otherwise a validation error could leak information about a stream or group.
    """
    for at, append in enumerate(appends):
        with _attributed_to("appends", at):
            caller.check("write", stream=append.stream)
    for at, commit in enumerate(commits):
        with _attributed_to("commits", at):
            caller.check("write", stream=commit.stream, group=commit.group)
    for at, done in enumerate(jobs):
        with _attributed_to("jobs", at):
            caller.check("write", stream=done.stream, group=done.group)


def _check_record_count(parts: Sequence[JsonPart | MsgpackPart]) -> None:
    count = sum(len(part.records) for part in parts)
    if count > RECORDS_MAX:
        raise invalid("appends", f"expected at most {RECORDS_MAX} records in total, got {count}")


def _check_commit_count(request: Request, count: int) -> None:
    """Refuse what a leader of the previous release would, while the cluster can still get one."""
    level = request.context.live_replica().status.feature_level
    if count > OLDER_COMMITS_MAX and level < levels.ONE_LOG:
        expected = f"expected at most {OLDER_COMMITS_MAX} below feature level {levels.ONE_LOG}"
        raise invalid("commits", f"{expected}, got {count}")


async def _build_append(request: Request, part: JsonPart | MsgpackPart, at: int) -> Append:
    with _attributed_to("appends", at):
        given = checked_name("stream", part.stream, writes=True)
        name = request.resolve(given, part_place("appends", at))
        return await packed_append(request.context, name.stored, part, routing=name.routing)


def _build_commits(request: Request, parts: Sequence[CommitPart]) -> list[OffsetCommit]:
    pairs: set[tuple[str, str]] = set()
    commits = []
    for at, part in enumerate(parts):
        with _attributed_to("commits", at):
            checked_name("group", part.group, writes=True)
            stream = request.resolve(checked_position("stream", part.stream, writes=True)).stored
            if (part.group, stream) in pairs:
                raise invalid("stream", "duplicate commit for this group and stream")
        pairs.add((part.group, stream))
        lease = lease_number(part.lease)
        commits.append(
            OffsetCommit(part.group, stream, part.offset, lease, part.stream_id, part.metadata)
        )
    return commits


def _build_jobs(request: Request, parts: Sequence[JobsPart]) -> list[DoneJobs]:
    return [
        DoneJobs(part.group, request.resolve(part.stream).stored, part.lease, part.offsets)
        for part in parts
    ]


@contextmanager
def _attributed_to(part: str, at: int) -> Iterator[None]:
    """Add the list name `part` and the index `at` to any Problem raised in the block."""
    try:
        yield
    except Problem as problem:
        facts = {"part": part, "part_index": at} | problem.facts
        separator = ": "
        if "field" in facts:
            facts["field"] = f"{part}[{at}].{facts['field']}"
            separator = "."
        detail = f"{part}[{at}]{separator}{problem.detail}"
        raise Problem(problem.code, detail, **facts) from problem
