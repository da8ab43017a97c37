"""The client's exceptions; wrong arguments raise `TypeError` or `ValueError` instead.

    CuteError
    ├── Refused                    certainly not written, now or later
    │   ├── InvalidRequest         400: names the field, the expected and the actual value
    │   │   ├── MisplacedKey       a compacted topic's key belongs to `key_partition`
    │   │   └── PartitionRequired  the call cannot cover a whole topic: `partitions`
    │   ├── Unauthenticated        401
    │   ├── Forbidden              403
    │   ├── UnknownStream          404, or 410 if another stream took its name: `replaced_by`
    │   ├── UnknownKey             404
    │   ├── UnknownIndex           404
    │   ├── UnknownGroup           404
    │   ├── UnknownIdempotencyKey  404: `window_start`
    │   ├── StreamExists           409: with another configuration
    │   ├── IdempotencyConflict    409: the key was used for other records
    │   ├── TransactionUndone      409: an earlier call with the key was applied, and then undone
    │   ├── OutOfOrderSequence     409: `expected`
    │   ├── ProducerFenced         409
    │   ├── ProducerExpired        409
    │   ├── LeaseLost              409
    │   ├── MembershipConflict     409
    │   ├── LimitReached           409: a limit of the cluster, named by `facts["limit"]`
    │   ├── SessionLost            410: the cluster was replaced or restored: `cluster_id`
    │   ├── OffsetTrimmed          410: `log_start_offset`, `high_watermark`
    │   │   └── Gap                raised by a tail: records between `start` and `end` are gone
    │   ├── ConditionFailed        412: `actual`
    │   ├── RecordTooLarge         413: `limit`
    │   ├── BatchTooLarge          413: `limit`
    │   ├── BeyondHighWatermark    416: `high_watermark`
    │   ├── Unavailable            503: try again, here or at another node
    │   │   ├── NoLeader
    │   │   ├── NotReady
    │   │   ├── NotCaughtUp
    │   │   ├── TooStale
    │   │   └── ShuttingDown
    │   ├── Throttled              429: too many requests are waiting
    │   ├── DiskFull               507: `free_bytes`
    │   ├── ClusterUnreachable     no node could be reached, so nothing was sent
    │   └── ClientUnusable         closed, or made on another event loop; also a RuntimeError
    └── OutcomeUnknown             maybe written: no response arrived in time
        └── MixedOutcome           one `send_many` was written in part: `parts`

`code` is the stable code of the HTTP API, `facts` holds the other fields of the problem.
"""

from __future__ import annotations

import copyreg
from collections.abc import Callable, Mapping, Sequence

EXIST_OK_HINT = "; to use the stream as it is, pass exist_ok=True"
"""The end of the message with which `create_stream` raises StreamExists."""


class CuteError(Exception):
    """Base of the client's exceptions. They can be pickled, and so passed between processes."""

    code: str = "error"
    retryable: bool = False
    """True if the same request may succeed later."""

    def __init__(
        self,
        detail: str,
        *,
        code: str | None = None,
        facts: Mapping[str, object] | None = None,
        request_id: str | None = None,
        retryable: bool | None = None,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = type(self).code if code is None else code
        self.facts = dict(facts or {})
        self.request_id = request_id
        self.retryable = type(self).retryable if retryable is None else retryable
        self.retry_after_s = retry_after_s
        """The node's Retry-After, in seconds; None if it sent none."""

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...], dict[str, object]]:
        # Bypass `__init__`: in subclasses its arguments differ from `args`.
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]

    def _int_field(self, name: str) -> int:
        """Return the integer field `name` of the error response; -1 if it is missing."""
        value = self.facts.get(name)
        return value if isinstance(value, int) else -1


class OutcomeUnknown(CuteError):
    """Maybe written: to find out, retry with the same idempotency key, or read the stream."""

    code = "outcome_unknown"
    retryable = True


class MixedOutcome(OutcomeUnknown):
    """The values of one `send_many` went in several batches that had different outcomes.

    Sending all of them again would write some twice.
    """

    retryable = False

    def __init__(self, parts: Sequence[tuple[int, range | CuteError]]) -> None:
        certain = sum(count for count, outcome in parts if isinstance(outcome, range))
        failure = next((outcome for _, outcome in parts if isinstance(outcome, CuteError)), None)
        total = sum(count for count, _ in parts)
        then = f", then: {failure}" if failure else ""
        super().__init__(f"{certain} of {total} records are known to be written{then}")
        self.parts = list(parts)
        """Each batch's number of values, with their offsets or its error; in the values' order."""


class Refused(CuteError):
    """Certainly not written: the request had no effect and never will."""

    code = "refused"


class InvalidRequest(Refused):
    code = "invalid_request"


class PartitionRequired(InvalidRequest):
    """The call names a topic, but cannot cover all its partitions: name one, such as `orders@0`."""

    code = "partition_required"

    @property
    def stream(self) -> str:
        """Name of the topic."""
        return str(self.facts.get("stream", ""))

    @property
    def partitions(self) -> list[str]:
        """Names of the topic's partitions, in order."""
        names = self.facts.get("partitions")
        return [*names] if isinstance(names, list) else []


class MisplacedKey(InvalidRequest):
    """A compacted topic refuses a key outside its partition: append by the topic's name."""

    code = "misplaced_key"

    @property
    def key_partition(self) -> str:
        """Name of the partition to which the key belongs."""
        return str(self.facts.get("key_partition", ""))


class Unauthenticated(Refused):
    code = "unauthenticated"


class Forbidden(Refused):
    code = "forbidden"


class UnknownStream(Refused):
    """The stream does not exist, or its id differs from the requested one."""

    code = "unknown_stream"

    @property
    def replaced_by(self) -> str | None:
        """Id of the stream that has taken the name; None if there is none."""
        found = self.facts.get("id")
        return found if isinstance(found, str) else None


class UnknownKey(Refused):
    code = "unknown_key"


class UnknownIndex(Refused):
    code = "unknown_index"


class UnknownGroup(Refused):
    code = "unknown_group"


class UnknownIdempotencyKey(Refused):
    code = "unknown_idempotency_key"

    @property
    def window_start(self) -> int:
        """Time before which used keys are forgotten, ms since the epoch."""
        return self._int_field("window_start")


class StreamExists(Refused):
    """The stream exists, and neither its current nor its original settings are those requested."""

    code = "stream_exists"

    @property
    def differs(self) -> dict[str, tuple[object, object]]:
        """The differing settings, each with the stream's value and the requested value."""
        told = self.facts.get("differs")
        pairs = told.items() if isinstance(told, dict) else ()
        return {name: (each.get("there"), each.get("wanted")) for name, each in pairs}


class IdempotencyConflict(Refused):
    code = "idempotency_conflict"


class TransactionUndone(Refused):
    """An earlier transaction with this idempotency key was applied, but one of its streams was then
    recreated, or one of its groups rewound or deleted. To do the work again, use a new key.
    """

    code = "transaction_undone"


class OutOfOrderSequence(Refused):
    code = "out_of_order_sequence"

    @property
    def expected(self) -> int:
        """The sequence the producer has to send next; -1 when the response lacks it."""
        return self._int_field("expected")


class ProducerFenced(Refused):
    code = "producer_fenced"


class ProducerExpired(Refused):
    code = "producer_expired"


class LeaseLost(Refused):
    code = "lease_lost"


class MembershipConflict(Refused):
    code = "membership_conflict"


class LimitReached(Refused):
    """A limit of the cluster is reached: `facts["limit"]` names it, `facts["limit_count"]` is its
    value, and `detail` says what to do.
    """

    code = "limit_reached"


class SessionLost(Refused):
    """The cluster was recreated or restored from a backup since this client last saw it.

    Records that were acknowledged before may be gone.
    """

    code = "session_lost"

    @property
    def cluster_id(self) -> str | None:
        """Id of the cluster that responds now."""
        found = self.facts.get("cluster_id")
        return found if isinstance(found, str) else None


class OffsetTrimmed(Refused):
    """The requested offset is below the log start offset."""

    code = "offset_trimmed"

    @property
    def log_start_offset(self) -> int:
        return self._int_field("log_start_offset")

    @property
    def high_watermark(self) -> int:
        return self._int_field("high_watermark")


class Gap(OffsetTrimmed):
    """The records in `[start, end)` were removed before the tail reached them.

    In the global order these are Raft indexes, and `facts["gaps"]` has a `LogGap` for each stream.
    From a worker they bound the removed jobs, and `facts` has their `count` and `reason`.
    From `get` they are offsets in the key's partition, `facts["stream"]`.
    """

    def __init__(
        self, start: int, end: int, *, facts: Mapping[str, object] | None = None, detail: str = ""
    ) -> None:
        detail = detail or f"the records from {start} up to {end} were removed"
        super().__init__(detail, facts=facts)
        self.start = start
        self.end = end


class ConditionFailed(Refused):
    code = "condition_failed"

    @property
    def actual(self) -> int:
        """The conflicting offset: the stream's next one for `if_offset`, else the matching
        record's; -1 if the condition cannot be proved.
        """
        return self._int_field("actual")


class _TooLarge(Refused):
    @property
    def limit(self) -> int:
        """Bytes allowed; -1 when the response lacks it."""
        return self._int_field("limit" if "limit" in self.facts else "limit_bytes")


class RecordTooLarge(_TooLarge):
    code = "record_too_large"


class BatchTooLarge(_TooLarge):
    code = "batch_too_large"


class BeyondHighWatermark(Refused):
    code = "beyond_high_watermark"

    @property
    def high_watermark(self) -> int:
        return self._int_field("high_watermark")


class Unavailable(Refused):
    """The cluster or this node cannot serve the request at the moment."""

    code = "unavailable"
    retryable = True


class NoLeader(Unavailable):
    code = "no_leader"


class NotReady(Unavailable):
    code = "not_ready"


class NotCaughtUp(Unavailable):
    code = "not_caught_up"


class TooStale(Unavailable):
    code = "too_stale"


class ShuttingDown(Unavailable):
    code = "shutting_down"


class Throttled(Refused):
    code = "throttled"
    retryable = True


class DiskFull(Refused):
    code = "disk_full"
    retryable = True

    @property
    def free_bytes(self) -> int:
        return self._int_field("free_bytes")


class ClusterUnreachable(Refused):
    """No node could be reached; `facts["tried"]` lists the nodes that were tried."""

    code = "cluster_unreachable"
    retryable = True


class ClientUnusable(Refused, RuntimeError):
    """The client was closed, or belongs to another event loop: nothing was sent."""

    code = "client_unusable"


REFUSALS: Mapping[str, type[Refused]] = {
    refusal.code: refusal
    for refusal in (
        InvalidRequest,
        PartitionRequired,
        MisplacedKey,
        Unauthenticated,
        Forbidden,
        UnknownStream,
        UnknownKey,
        UnknownIndex,
        UnknownGroup,
        UnknownIdempotencyKey,
        StreamExists,
        IdempotencyConflict,
        TransactionUndone,
        OutOfOrderSequence,
        ProducerFenced,
        ProducerExpired,
        LeaseLost,
        MembershipConflict,
        LimitReached,
        SessionLost,
        OffsetTrimmed,
        ConditionFailed,
        RecordTooLarge,
        BatchTooLarge,
        BeyondHighWatermark,
        NoLeader,
        NotReady,
        NotCaughtUp,
        TooStale,
        ShuttingDown,
        Throttled,
        DiskFull,
    )
} | {"stream_replaced": UnknownStream}
"""Exception classes by error code, for the errors that a node sends with `side_effect: none`."""
