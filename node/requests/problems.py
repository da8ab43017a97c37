"""The errors that clients get: RFC 9457 problems with a code of our own.

One table gives the status, the title and whether a retry may succeed. Every failure is one of two
kinds: *refused* (side effect `none`: certainly never written) or *unknown* (`maybe`).

An unexpected exception has no row. A request that may write then gets `outcome_unknown`: its
proposal may be in flight, and only its idempotency key can resolve that. A read had no effect: it
gets `not_ready`, which sends the client to another node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from ...replication.errors import ReplicationError
from ...replication.model.metrics import DamagedPlace
from ...replication.model.types import TransactionReceipt


class Row(NamedTuple):
    status: int
    title: str
    help: str
    """Text for the error reference in the manual: the cause, and what to do."""
    facts: tuple[str, ...] = ()
    """The fields of `Facts` that the problem may have."""
    retryable: bool = False


TABLE: Final[Mapping[str, Row]] = {
    "invalid_request": Row(
        400,
        "Invalid request",
        "`detail` says what was expected and what was received.",
        ("field", "nearest", "limit", "limit_count", "reason"),
    ),
    "partition_required": Row(
        400,
        "The call needs a partition's name",
        "`stream` is a topic, and the call cannot cover all of it. Name one of its `partitions`,"
        " or use the call that `detail` names. With a `reason`, `if_route` is outdated.",
        ("stream", "partitions", "reason"),
    ),
    "misplaced_key": Row(
        400,
        "The key belongs to another partition",
        "The topic is compacted and routes keys by `partitioner`, and a key for `stream` belongs to"
        " `key_partition`. Append by the topic's name, or use that hash. If programs place keys on"
        " purpose, set `partitioner` to `none`.",
        ("stream", "key_partition", "partitioner"),
    ),
    "unauthenticated": Row(
        401,
        "Authentication required",
        "Send a valid token: `Authorization: Bearer TOKEN`.",
        ("reason",),
    ),
    "forbidden": Row(
        403,
        "Permission denied",
        "The token or the web origin lacks permission, or the operation is never allowed: names"
        " that begin with _ are reserved, and an immutable stream cannot be changed.",
        ("field", "setting"),
    ),
    "not_found": Row(404, "Not found", "The path, member or token does not exist.", ("node",)),
    "unknown_stream": Row(
        404, "No such stream", "Create it first: an append does not create a stream.", ("stream",)
    ),
    "unknown_key": Row(
        404,
        "No record has this key",
        "The key is absent, or its newest record is a tombstone at the offset `deleted_at`, in a"
        " topic of the partition `stream`. With `Cute-First-Partition`, only the first of a"
        " topic's `partitions` was searched.",
        ("deleted_at", "stream", "partitions"),
    ),
    "unknown_index": Row(
        404,
        "No such index",
        "`GET …/indexes` lists a stream's indexes.",
        ("stream", "index"),
    ),
    "unknown_group": Row(
        404, "No such group", "A group is created by its first commit or lease.", ("group",)
    ),
    "unknown_idempotency_key": Row(
        404,
        "This key was not used within the window",
        "Nothing was appended with it since `window_start`.",
        ("window_start",),
    ),
    "method_not_allowed": Row(
        405, "Method not allowed", "The `Allow` header lists the supported methods."
    ),
    "stream_exists": Row(
        409,
        "The stream exists with a different config",
        "`differs` lists the requested values that the stream never had. `PATCH` changes them.",
        ("stream", "differs"),
    ),
    "idempotency_conflict": Row(
        409,
        "The key was used for other records",
        "A key identifies one append. The original append's records begin at `first_offset`; those"
        " of a transaction to the same streams at `first_offsets`. `stream` names the original's"
        " partition, if the request did not.",
        ("first_offset", "first_offsets", "stream"),
    ),
    "transaction_undone": Row(
        409,
        "The transaction was applied earlier, and then undone",
        "`stream` was recreated since, or `group` was rewound or deleted. To do the work again, use"
        " a new key. If the request was only a retry, `receipt` is its result.",
        ("stream", "id", "group", "receipt"),
    ),
    "out_of_order_sequence": Row(
        409,
        "Out-of-order sequence number",
        "`expected` is the next sequence number.",
        ("expected",),
    ),
    "producer_fenced": Row(
        409,
        "A newer epoch of this producer exists",
        "Another producer has registered under the same name. Stop this one.",
        ("epoch",),
    ),
    "producer_expired": Row(
        409,
        "The producer has expired",
        "It appended nothing for 7 days, or was evicted at a limit: register again.",
    ),
    "lease_lost": Row(
        409,
        "Another member holds the lease",
        "`member` holds it for another `expires_in_ms` unless it renews it, or has held it in the"
        " meantime. In a transaction: the job at `offset` is done, or belongs to another worker."
        " With `open_jobs`: the group belongs to workers, so waiting for the lease is useless.",
        ("member", "expires_in_ms", "offset", "open_jobs"),
    ),
    "membership_conflict": Row(
        409,
        "Membership change conflict",
        "Another change is in progress, or this one is not possible: `detail` says why.",
        ("node",),
    ),
    "limit_reached": Row(
        409,
        "Limit reached",
        "`detail` names the limit and what to do. Retrying does not help. `cute doctor` warns in"
        " advance.",
        ("limit", "limit_count"),
    ),
    "stream_replaced": Row(
        410,
        "The stream was replaced",
        "Either it was recreated, and groups start at its first record; or it was restored, alone"
        " or with the cluster, in which case it may lack the newest records and groups keep their"
        " offsets.",
        ("stream", "stream_id", "id"),
    ),
    "session_lost": Row(
        410,
        "The session belongs to another cluster",
        "Its Raft indexes, producers and leases are not valid here: start a new session.",
        ("cluster_id",),
    ),
    "offset_trimmed": Row(
        410,
        "Records at this offset were removed",
        "Continue at `log_start_offset`; the records in between are gone. A range of time is"
        " whole from `trimmed_until` on. For a key of a topic: a record that was removed from its"
        " partition `stream` may have replaced the retained value. For a lease:"
        " the group has missed tombstones of `stream`"
        " between `gap_start` and `gap_end`.",
        ("log_start_offset", "high_watermark", "stream", "trimmed_until", "gap_start", "gap_end"),
    ),
    "condition_failed": Row(
        412,
        "A condition of the request does not hold",
        "`actual` is the conflicting offset, or -1 if the condition cannot be proved. Read the"
        " current state before retrying.",
        ("actual", "high_watermark", "id", "stream"),
    ),
    "record_too_large": Row(
        413,
        "A record is too large",
        "The stream's `max.message.bytes` is the limit.",
        ("limit_bytes",),
    ),
    "batch_too_large": Row(
        413, "The batch is too large", "Split it into smaller batches.", ("limit_bytes",)
    ),
    "beyond_high_watermark": Row(
        416,
        "Nothing is committed at this offset yet",
        "The next record gets the offset `high_watermark`; read there, with `wait_ms`.",
        ("log_start_offset", "high_watermark"),
    ),
    "stale_ticket": Row(
        428,
        "The attempt needs a new ticket",
        "Send it again at once, with `ticket` in its header `Cute-Attempt`.",
        ("ticket",),
    ),
    "throttled": Row(
        429,
        "Too many requests",
        "Wait for `Retry-After`, and reduce the load.",
        ("limit_bytes", "waiting_bytes"),
        retryable=True,
    ),
    "not_implemented": Row(501, "Not implemented", "Nothing was done.", ("field",)),
    "no_leader": Row(
        503,
        "No leader available",
        "An election takes about a second. Retry on any node.",
        ("leader", "leader_http"),
        retryable=True,
    ),
    "not_ready": Row(
        503,
        "Node not ready",
        "`reason` says why. Try another node.",
        ("reason", "waits_for", "damaged", "stream", "offset", "covered", "high_watermark"),
        retryable=True,
    ),
    "not_caught_up": Row(
        503,
        "This node has not applied that index yet",
        "Retry, here or on another node. If `log_end` is present, no node has that index: start a"
        " new session.",
        ("applied_index", "log_end"),
        retryable=True,
    ),
    "too_stale": Row(
        503,
        "This node's lag exceeds the requested bound",
        "Try another node, or raise `max_lag_ms`.",
        ("lag_ms", "max_lag_ms"),
        retryable=True,
    ),
    "shutting_down": Row(503, "This node is stopping", "Try another node.", retryable=True),
    "outcome_unknown": Row(
        504,
        "The write may or may not have been applied",
        "Retry with the same `Idempotency-Key` or producer sequence: it is applied only once.",
        retryable=True,
    ),
    "disk_full": Row(
        507,
        "The disk is full",
        "The leader or a majority of nodes is out of disk space. Clears once space is freed.",
        ("free_bytes",),
        retryable=True,
    ),
}


class Difference(msgspec.Struct):
    """A setting whose value differs from the requested one."""

    there: int | str | bool
    """The stream's value."""
    wanted: int | str | bool
    """The requested value."""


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
    damaged: list[DamagedPlace] | None = None
    """The first ten damaged ranges that the node is repairing; only from `/readyz`."""
    deleted_at: int | None = None
    """Offset of the tombstone."""
    differs: dict[str, Difference] | None = None
    """The settings whose values differ from the requested ones."""
    epoch: int | None = None
    """The producer's newest epoch."""
    expected: int | None = None
    """The producer's next sequence."""
    expires_in_ms: int | None = None
    """Time until the lease expires, in ms."""
    field: str | None = None
    """The field, parameter or header that is wrong, as the client wrote it."""
    first_offset: int | None = None
    """Offset of the first append with this key."""
    first_offsets: list[int] | None = None
    """Offset of each append of the first transaction with this key."""
    free_bytes: int | None = None
    """Free bytes on the disk."""
    gap_end: int | None = None
    """End of the range that has lost tombstones."""
    gap_start: int | None = None
    """First offset of that range; for a position on patterns, its first Raft index."""
    group: str | None = None
    """The requested group."""
    high_watermark: int | None = None
    """The offset that the stream's next record gets."""
    id: str | None = None
    """The id of the stream that has the name now."""
    index: str | None = None
    """The requested secondary index."""
    lag_ms: int | None = None
    """Time since this node last heard from the leader, in ms."""
    leader: str | None = None
    """The leader, as far as this node knows."""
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
    open_jobs: int | None = None
    """Number of jobs that the group's workers have not finished."""
    part: Literal["appends", "commits", "jobs"] | None = None
    """The transaction's list that holds the refused part."""
    part_index: int | None = None
    """Position of the refused part in its list, from 0."""
    partitions: list[str] | None = None
    """Names of the topic's partitions."""
    reason: str | None = None
    """One word that says why the node cannot serve the request."""
    receipt: TransactionReceipt | None = None
    """The receipt of the first transaction with this key."""
    setting: str | None = None
    """The node setting to change so that the request is allowed."""
    stream: str | None = None
    """The requested stream."""
    stream_id: str | None = None
    """The requested stream id."""
    ticket: str | None = None
    """The ticket for the header `Cute-Attempt`."""
    waiting_bytes: int | None = None
    """Bytes of the appends that are already queued."""
    waits_for: dict[str, str] | None = None
    """Required nodes that are missing, each with the reason."""
    window_start: int | None = None
    """Time since which idempotency keys are remembered, ms since the Unix epoch."""


RETRY_AFTER_S: Final = 1
"""The default `Retry-After`: about one election, in HTTP's whole seconds."""

DETAIL_CHARS_MAX: Final = 500
"""Limit on a problem's `detail`, which may quote long input."""


class Problem(Exception):
    """An error to be sent to the client; `facts` become extra fields of the response."""

    def __init__(self, code: str, detail: str, **facts: object) -> None:
        detail = _escape_surrogates(detail)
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
    """Return an `invalid_request` Problem for `field`, spelled as in the request."""
    return Problem(
        "invalid_request", f"{field}: {detail}", field=_escape_surrogates(field), **facts
    )


def _escape_surrogates(text: str) -> str:
    """Escape the surrogates that stand for a request's bytes that are not UTF-8."""
    return text.encode(errors="backslashreplace").decode()


def to_problem(error: Exception, *, writes: bool) -> Problem:
    """Return the problem that the client gets for `error`."""
    if isinstance(error, Problem):
        return error
    if isinstance(error, ReplicationError):
        return Problem(error.code, error.detail, **error.facts)
    if writes:
        return Problem("outcome_unknown", "internal error while handling the request")
    return Problem("not_ready", "internal error while handling the request; try another node")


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
