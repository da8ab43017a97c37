"""Everything the replication layer raises.

    ReplicationError
    ├── Refused                  certainly not written, now or later
    │   ├── NotLeader            ask the leader it names
    │   ├── NoLeader             there is no leader at the moment
    │   ├── NotReady             this node has not caught up since it started
    │   │   └── Unreadable       the records' bytes are damaged, and not repaired yet
    │   ├── NotCaughtUp          the requested Raft index is not applied here yet
    │   ├── TooStale             the leader was last heard too long ago
    │   ├── ShuttingDown         this node is stopping
    │   ├── Throttled            too many requests are waiting
    │   ├── DiskFull             not enough disk space
    │   ├── MembershipConflict   another membership change is in progress, or this one is invalid
    │   ├── UnknownMember        no node of that id is a member
    │   ├── UnknownStream        ┐
    │   ├── StreamReplaced       │
    │   ├── UnknownGroup         │
    │   ├── UnknownIndex         │
    │   ├── UnknownKey           │
    │   ├── TooManyIndexes       │
    │   ├── LimitReached         │
    │   ├── UnknownToken         │
    │   ├── BadSearch            │
    │   ├── StreamExists         │
    │   ├── InvalidRequest       │
    │   ├── PartitionRequired    │
    │   ├── MisplacedKey         │
    │   ├── StreamImmutable      │
    │   ├── ConditionFailed      │
    │   ├── LeaseLost            │
    │   ├── StaleMember          │
    │   ├── IdempotencyConflict  │ decided in apply or by a read:
    │   ├── UnknownIdempotencyKey│ the same on every replica
    │   ├── OutOfOrderSequence   │
    │   ├── ProducerFenced       │
    │   ├── ProducerExpired      │
    │   ├── TransactionEnded     │
    │   ├── TransactionUndone    │
    │   ├── RecordTooLarge       │
    │   ├── BatchTooLarge        │
    │   ├── OffsetTrimmed        │
    │   └── BeyondHighWatermark  ┘
    └── OutcomeUnknown           maybe written

`code` is the stable code of the HTTP API, `facts` the details of the error (its keys become fields
of the response).
"""

from __future__ import annotations

from typing import Any, ClassVar

from ..storage.errors import StorageError


class ReplicationError(Exception):
    """Base of everything the replication layer raises."""

    code: ClassVar[str]
    retriable: ClassVar[bool] = False
    """True if the same request may succeed later."""

    def __init__(self, detail: str, **facts: int | str | None) -> None:
        super().__init__(detail)
        self.detail = detail
        self.facts: dict[str, Any] = facts


class Refused(ReplicationError):
    """Certainly not written: the request had no effect and never will."""


class OutcomeUnknown(ReplicationError):
    """The write may or may not commit.

    Only a retry with the same idempotency key or producer sequence can determine the outcome.
    """

    code = "outcome_unknown"
    retriable = True


class NotLeader(Refused):
    """This node is not the leader; `leader` is the leader's id."""

    code = "no_leader"
    retriable = True

    def __init__(self, leader: str) -> None:
        super().__init__(f"the leader is {leader}", leader=leader)
        self.leader = leader


class NoLeader(Refused):
    code = "no_leader"
    retriable = True


class NotReady(Refused):
    code = "not_ready"
    retriable = True


class Unreadable(NotReady):
    """Records are damaged on this node, and no peer has supplied an intact copy yet.

    `detail` lists the state of the other replicas' copies.
    """


class NotCaughtUp(Refused):
    """The requested Raft index was not applied here before the timeout."""

    code = "not_caught_up"
    retriable = True


class TooStale(Refused):
    """This node heard from the leader longer ago than the reader accepts."""

    code = "too_stale"
    retriable = True


class ShuttingDown(Refused):
    code = "shutting_down"
    retriable = True


class Throttled(Refused):
    code = "throttled"
    retriable = True


class DiskFull(Refused):
    """Low disk space on a majority or the leader; clears once space is freed. See `free_bytes`."""

    code = "disk_full"
    retriable = True


class MembershipConflict(Refused):
    """A membership change is invalid, or not possible now; `detail` gives the reason."""

    code = "membership_conflict"


class UnknownMember(Refused):
    code = "not_found"


class UnknownStream(Refused):
    code = "unknown_stream"


def unknown_stream(name: str) -> UnknownStream:
    return UnknownStream(f"stream {name} does not exist", stream=name)


class StreamReplaced(Refused):
    """The name now refers to a different stream with its own offsets; `id` is that stream's id."""

    code = "stream_replaced"


def stream_replaced(name: str, wanted: str | None, found: str) -> StreamReplaced:
    return StreamReplaced(
        f"stream {name} was replaced: if it was recreated, groups start at its first record;"
        " if it was restored, the newest records may be missing and groups keep their offsets",
        stream=name,
        stream_id=wanted,
        id=found,
    )


def producer_fenced(producer_id: int, epoch: int) -> ProducerFenced:
    return ProducerFenced(f"the current epoch of producer {producer_id} is {epoch}", epoch=epoch)


def out_of_order(producer_id: int, expected: int) -> OutOfOrderSequence:
    detail = f"out-of-order sequence from producer {producer_id}: expected {expected}"
    return OutOfOrderSequence(detail, expected=expected)


def unknown_index(stream: str, name: str) -> UnknownIndex:
    return UnknownIndex(f"stream {stream} has no index {name}", stream=stream, index=name)


def check_range(offset: int, log_start_offset: int, high_watermark: int) -> None:
    """Raise OffsetTrimmed or BeyondHighWatermark unless a read may begin at `offset`."""
    bounds = {"log_start_offset": log_start_offset, "high_watermark": high_watermark}
    if offset < log_start_offset:
        raise OffsetTrimmed(f"offset {offset} was trimmed", **bounds)
    if offset > high_watermark:
        raise BeyondHighWatermark(f"offset {offset} does not exist yet", **bounds)


class UnknownGroup(Refused):
    code = "unknown_group"


class UnknownIndex(Refused):
    code = "unknown_index"


class UnknownKey(Refused):
    """No record has the key, or the newest one that has it is a tombstone."""

    code = "unknown_key"


class TooManyIndexes(Refused):
    code = "invalid_request"


class LimitReached(Refused):
    """A limit is reached: `limit` names it, `limit_count` is its size, `detail` the remedy."""

    code = "limit_reached"


class UnknownToken(Refused):
    code = "not_found"


class BadSearch(Refused):
    """The search does not fit this secondary index; `field` names the part at fault."""

    code = "invalid_request"


class StreamExists(Refused):
    code = "stream_exists"


class InvalidRequest(Refused):
    """The request is invalid in the current state; `field` names the offending field."""

    code = "invalid_request"


class PartitionRequired(Refused):
    """The call cannot cover the topic `stream`, and needs the name of one of its `partitions`."""

    code = "partition_required"


class MisplacedKey(Refused):
    """A compacted topic refuses a key in the partition `stream`: it belongs to `key_partition`."""

    code = "misplaced_key"


class StreamImmutable(Refused):
    """The stream is immutable: its records and retention settings can never be changed."""

    code = "forbidden"


class ConditionFailed(Refused):
    """A condition of the request does not hold.

    `actual` is the stream's next offset (for `if_offset`), the committed offset (for a commit), or
    the offset of a record that violates the condition (-1 if the condition cannot be checked).
    """

    code = "condition_failed"


class LeaseLost(Refused):
    """Another member holds the lease, or has held it since; see `member` and `expires_in_ms`."""

    code = "lease_lost"


class StaleMember(Refused):
    """A Kafka consumer's group membership is out of date, so it may have lost its partitions.

    `reason` is `unknown` (not a member), `replaced` (another consumer has its instance id),
    `generation` (its generation is old) or `epoch` (its member epoch is old).
    """

    code = "lease_lost"


class IdempotencyConflict(Refused):
    code = "idempotency_conflict"


class TransactionUndone(Refused):
    """An earlier transaction with this key was applied and then undone; it got `receipt`."""

    code = "transaction_undone"


class UnknownIdempotencyKey(Refused):
    code = "unknown_idempotency_key"


class OutOfOrderSequence(Refused):
    """A producer's sequence is out of order; `expected` is the one to send next."""

    code = "out_of_order_sequence"


class ProducerFenced(Refused):
    code = "producer_fenced"


class ProducerExpired(Refused):
    code = "producer_expired"


class TransactionEnded(Refused):
    """The producer's transaction cannot continue: it has ended, its records are lost, or a write
    was refused with Kafka's code `error`. `state` is its current state.
    """

    code = "condition_failed"


class RecordTooLarge(Refused):
    code = "record_too_large"


class BatchTooLarge(Refused):
    code = "batch_too_large"


class OffsetTrimmed(Refused):
    code = "offset_trimmed"


class BeyondHighWatermark(Refused):
    code = "beyond_high_watermark"


class BadEntry(StorageError):
    """An entry contains data that this version does not understand.

    Its checksum is valid, so a newer version or a bug wrote it. The node stops: skipping it would
    make its state diverge from the other replicas'.
    """
