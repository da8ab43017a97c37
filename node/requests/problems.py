"""The errors that clients get: RFC 9457 problems with a code of our own.

One table says status, title and whether the same request may succeed later. Every failure is one of
two kinds: *refused* (side effect `none`: certainly never written) or *unknown* (`maybe`).

An exception nobody expected has no row. A request that may write answers `outcome_unknown` then:
its proposal may be on the way, and only its idempotency key can tell. A read had no effect: it
answers `not_ready`, which sends the client to another node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from ...replication.errors import ReplicationError


class Row(NamedTuple):
    status: int
    title: str
    help: str
    """Advice for the reference: what happened, and what to do."""
    facts: tuple[str, ...] = ()
    """The fields of `Facts` that the problem may have."""
    retryable: bool = False


TABLE: Final[Mapping[str, Row]] = {
    "invalid_request": Row(
        400,
        "The request is not valid",
        "`detail` says what came and what is wanted.",
        ("field", "nearest", "limit", "limit_count"),
    ),
    "unauthenticated": Row(
        401, "Who asks is not known", "Send a token that is good: `Authorization: Bearer TOKEN`."
    ),
    "forbidden": Row(
        403,
        "This is not allowed",
        "Not to this token, not to this web page, or to nobody: names that begin with _ are the"
        " system's, and an immutable stream stays as it is.",
        ("field", "setting"),
    ),
    "not_found": Row(
        404, "There is nothing at this address", "Nor a member or a token of this name.", ("node",)
    ),
    "unknown_stream": Row(
        404, "There is no such stream", "Create it: nothing is created by an append.", ("stream",)
    ),
    "unknown_key": Row(
        404,
        "No record has this key",
        "Or its newest record is a tombstone, at the offset `deleted_at`.",
        ("deleted_at",),
    ),
    "unknown_index": Row(
        404,
        "There is no such index",
        "`GET …/indexes` lists those of a stream.",
        ("stream", "index"),
    ),
    "unknown_group": Row(
        404, "There is no such group", "It begins with its first commit or lease.", ("group",)
    ),
    "unknown_idempotency_key": Row(
        404,
        "This key was not used within the window",
        "Nothing was appended with it since `window_start`.",
        ("window_start",),
    ),
    "method_not_allowed": Row(
        405, "This address does not take this method", "The header `Allow` names those it takes."
    ),
    "stream_exists": Row(
        409,
        "The stream exists with another config",
        "`differs` says which settings it never had. `PATCH` changes them.",
        ("stream", "differs"),
    ),
    "idempotency_conflict": Row(
        409,
        "The key was used for other records",
        "A key stands for one append. The first one's records begin at `first_offset`.",
        ("first_offset",),
    ),
    "out_of_order_sequence": Row(
        409, "The sequence is not the next one", "`expected` is.", ("expected",)
    ),
    "producer_fenced": Row(
        409,
        "A newer epoch of this producer exists",
        "Somebody registered under its name since: stop.",
        ("epoch",),
    ),
    "producer_expired": Row(
        409, "The producer is not known any more", "It appended nothing for 7 days: register again."
    ),
    "lease_lost": Row(
        409,
        "Somebody else holds the lease",
        "Or held it since: `member`, for `expires_in_ms` more unless it renews it. Or, of a"
        " transaction, the record at `offset` is done, or another worker's.",
        ("member", "expires_in_ms", "offset"),
    ),
    "membership_conflict": Row(
        409,
        "Another membership change is under way",
        "Or this one cannot be: `detail` says what is in the way.",
        ("node",),
    ),
    "limit_reached": Row(
        409,
        "There is as much of this as there may be",
        "`detail` says of what, and what to do. Asking again does not help. `cute doctor` tells it"
        " before.",
        ("limit", "limit_count"),
    ),
    "stream_replaced": Row(
        410,
        "Another stream has this name now",
        "It was created again, and groups start at its first record; or it was restored, alone or"
        " with the cluster, may lack the newest records, and groups keep their places.",
        ("stream", "stream_id", "id"),
    ),
    "session_lost": Row(
        410,
        "Who asks remembers another cluster",
        "Indexes, producers and leases of it mean nothing here: begin a new session.",
        ("cluster_id",),
    ),
    "offset_trimmed": Row(
        410,
        "Records at this offset were removed",
        "Go on at `log_start_offset`, and know that there is a gap.",
        ("log_start_offset", "high_watermark"),
    ),
    "condition_failed": Row(
        412,
        "A condition of the request does not hold",
        "`actual` is the conflicting offset, or -1 if the condition cannot be proved. Read again,"
        " and decide again.",
        ("actual", "high_watermark", "id", "stream"),
    ),
    "record_too_large": Row(
        413,
        "A record is too large",
        "The stream's `max.message.bytes` is the limit.",
        ("limit_bytes",),
    ),
    "batch_too_large": Row(413, "The batch is too large", "Send it in parts.", ("limit_bytes",)),
    "beyond_high_watermark": Row(
        416,
        "Nothing is committed at this offset yet",
        "The next record gets the offset `high_watermark`; read there, with `wait_ms`.",
        ("log_start_offset", "high_watermark"),
    ),
    "throttled": Row(
        429,
        "Too much is under way",
        "Wait as long as `Retry-After` says, and send less at a time.",
        ("limit_bytes", "waiting_bytes"),
        retryable=True,
    ),
    "not_implemented": Row(501, "This is not built yet", "Nothing was done.", ("field",)),
    "no_leader": Row(
        503,
        "No leader took the request",
        "An election takes about a second. Ask again, any node.",
        ("leader", "leader_http"),
        retryable=True,
    ),
    "not_ready": Row(
        503,
        "This node cannot answer now",
        "`reason` says why. Ask another node.",
        ("reason", "waits_for", "stream", "offset", "covered", "high_watermark"),
        retryable=True,
    ),
    "not_caught_up": Row(
        503,
        "This node has not applied that index yet",
        "Ask again, or another node. With `log_end` no node will: begin a new session.",
        ("applied_index", "log_end"),
        retryable=True,
    ),
    "too_stale": Row(
        503,
        "This node is further behind than asked for",
        "Ask another node, or allow more with `max_lag_ms`.",
        ("lag_ms", "max_lag_ms"),
        retryable=True,
    ),
    "shutting_down": Row(503, "This node is stopping", "Ask another node.", retryable=True),
    "outcome_unknown": Row(
        504,
        "It may have been written or not",
        "Send it again with the same `Idempotency-Key` or producer sequence: it happens once.",
        retryable=True,
    ),
    "disk_full": Row(
        507,
        "The disk is full",
        "Of the leader or of a majority. Clears by itself once there is room again.",
        ("free_bytes",),
        retryable=True,
    ),
}


class Difference(msgspec.Struct):
    """A setting whose value differs from the one asked for."""

    there: int | str | bool
    """The stream's value."""
    wanted: int | str | bool
    """The value that was asked for."""


class Facts(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The details of a problem, beside the fields that all problems have."""

    actual: int | None = None
    """The offset that made the condition fail; -1 if the condition cannot be proved."""
    applied_index: int | None = None
    """Newest Raft index that this node has applied."""
    cluster_id: str | None = None
    """Id of the cluster that this node belongs to."""
    covered: int | None = None
    """Offset below which the secondary index covers the records."""
    deleted_at: int | None = None
    """Offset of the tombstone."""
    differs: dict[str, Difference] | None = None
    """The settings whose values differ from those asked for."""
    epoch: int | None = None
    """The producer's newest epoch."""
    expected: int | None = None
    """The producer's next sequence."""
    expires_in_ms: int | None = None
    """Time left of the lease, in ms."""
    field: str | None = None
    """The field, parameter or header that is wrong, as the client wrote it."""
    first_offset: int | None = None
    """Offset of the first append with this key."""
    free_bytes: int | None = None
    """Free bytes on the disk."""
    group: str | None = None
    """The group asked for."""
    high_watermark: int | None = None
    """The offset that the stream's next record gets."""
    id: str | None = None
    """The id of the stream that has the name now."""
    index: str | None = None
    """The secondary index asked for."""
    lag_ms: int | None = None
    """Time since this node last heard from the leader, in ms."""
    leader: str | None = None
    """The node that leads, as far as this one knows."""
    leader_http: str | None = None
    """Base URL of the leader."""
    limit: str | None = None
    """The limit's name in the [table of limits](limits.md)."""
    limit_bytes: int | None = None
    """The limit, in bytes."""
    limit_count: int | None = None
    """The limit, as a count."""
    log_end: int | None = None
    """Newest Raft index of the cluster's log."""
    log_start_offset: int | None = None
    """Offset of the stream's oldest record."""
    max_lag_ms: int | None = None
    """The `max_lag_ms` that the request gave."""
    member: str | None = None
    """The holder of the lease."""
    nearest: str | None = None
    """The known name that is most like the unknown one."""
    node: str | None = None
    """The node that the problem is about."""
    offset: int | None = None
    """Offset at which the stream cannot be read, or of the job that is not the worker's."""
    part: Literal["appends", "commits", "jobs"] | None = None
    """The transaction's list that holds the refused part."""
    part_index: int | None = None
    """Position of the refused part in its list, from 0."""
    reason: str | None = None
    """One word that says why the node cannot answer."""
    setting: str | None = None
    """The setting of the node that would allow it."""
    stream: str | None = None
    """The stream asked for."""
    stream_id: str | None = None
    """The stream id asked for."""
    waiting_bytes: int | None = None
    """Bytes of the appends that wait already."""
    waits_for: dict[str, str] | None = None
    """Nodes that are needed and missing, each with what is wrong with it."""
    window_start: int | None = None
    """Time since which idempotency keys are remembered, ms since the Unix epoch."""


RETRY_AFTER_S: Final = 1
"""The default `Retry-After`: about one election, in HTTP's whole seconds."""

DETAIL_CHARS_MAX: Final = 500
"""Limit of a problem's `detail`, which may quote long input."""


class Problem(Exception):
    """A failure on its way to the client; `facts` become fields of the answer."""

    def __init__(self, code: str, detail: str, **facts: object) -> None:
        if len(detail) > DETAIL_CHARS_MAX:
            detail = detail[: DETAIL_CHARS_MAX - 1] + "…"
        super().__init__(detail)
        assert code in TABLE, code
        self.code = code
        self.detail = detail
        self.facts = facts
        self.headers: dict[str, str] = {}

    @property
    def status(self) -> int:
        return TABLE[self.code].status


def invalid(field: str, detail: str, **facts: object) -> Problem:
    """Return the refusal of one `field`, named as the client wrote it."""
    return Problem("invalid_request", f"{field}: {detail}", field=field, **facts)


def problem_of(error: Exception, *, writes: bool) -> Problem:
    """Return the problem that the client gets for `error`."""
    if isinstance(error, Problem):
        return error
    if isinstance(error, ReplicationError):
        return Problem(error.code, error.detail, **error.facts)
    if writes:
        return Problem("outcome_unknown", "this node failed while it handled the request")
    return Problem(
        "not_ready", "this node failed while it handled the request; another one may answer"
    )


def describe(problem: Problem, request_id: str) -> dict[str, object]:
    row = TABLE[problem.code]
    return problem.facts | {
        "type": f"urn:cute-logger:problem:{problem.code}",
        "title": row.title,
        "status": row.status,
        "detail": problem.detail,
        "code": problem.code,
        "retryable": row.retryable,
        "side_effect": "maybe" if problem.code == "outcome_unknown" else "none",
        "request_id": request_id,
    }
