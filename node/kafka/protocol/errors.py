"""Kafka's error codes, and the translation of this node's errors into them."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from cute_logger.common.rate_limit import rate_limited
from cute_logger.replication.errors import ReplicationError, StaleMember, StreamReplaced
from cute_logger.storage.batches.kafka import (
    CORRUPT_MESSAGE,
    INVALID_RECORD,
    MESSAGE_TOO_LARGE,
    BadKafkaBatch,
)

from ...requests.problems import DETAIL_CHARS_MAX, Problem, to_problem

logger = logging.getLogger(__name__)

NONE: Final = 0
UNKNOWN_SERVER_ERROR: Final = -1
OFFSET_OUT_OF_RANGE: Final = 1
UNKNOWN_TOPIC_OR_PARTITION: Final = 3
LEADER_NOT_AVAILABLE: Final = 5
NOT_LEADER: Final = 6
REQUEST_TIMED_OUT: Final = 7
OFFSET_METADATA_TOO_LARGE: Final = 12
COORDINATOR_LOAD_IN_PROGRESS: Final = 14
COORDINATOR_NOT_AVAILABLE: Final = 15
NOT_COORDINATOR: Final = 16
INVALID_TOPIC: Final = 17
INVALID_REQUIRED_ACKS: Final = 21
ILLEGAL_GENERATION: Final = 22
INCONSISTENT_GROUP_PROTOCOL: Final = 23
INVALID_GROUP: Final = 24
UNKNOWN_MEMBER_ID: Final = 25
INVALID_SESSION_TIMEOUT: Final = 26
REBALANCE_IN_PROGRESS: Final = 27
TOPIC_AUTHORIZATION_FAILED: Final = 29
GROUP_AUTHORIZATION_FAILED: Final = 30
CLUSTER_AUTHORIZATION_FAILED: Final = 31
UNSUPPORTED_SASL_MECHANISM: Final = 33
UNSUPPORTED_VERSION: Final = 35
TOPIC_EXISTS: Final = 36
INVALID_PARTITIONS: Final = 37
INVALID_REPLICATION_FACTOR: Final = 38
INVALID_CONFIG: Final = 40
NOT_CONTROLLER: Final = 41
INVALID_REQUEST: Final = 42
POLICY_VIOLATION: Final = 44
OUT_OF_ORDER_SEQUENCE: Final = 45
INVALID_PRODUCER_EPOCH: Final = 47
INVALID_PRODUCER_ID_MAPPING: Final = 49
INVALID_TRANSACTION_TIMEOUT: Final = 50
TRANSACTIONAL_ID_AUTHORIZATION_FAILED: Final = 53
SASL_AUTHENTICATION_FAILED: Final = 58
UNKNOWN_PRODUCER_ID: Final = 59
NON_EMPTY_GROUP: Final = 68
GROUP_ID_NOT_FOUND: Final = 69
FENCED_LEADER_EPOCH: Final = 74
UNKNOWN_LEADER_EPOCH: Final = 75
MEMBER_ID_REQUIRED: Final = 79
GROUP_FULL: Final = 81
FENCED_INSTANCE_ID: Final = 82
GROUP_SUBSCRIBED_TO_TOPIC: Final = 86
UNSTABLE_OFFSET_COMMIT: Final = 88
PRODUCER_FENCED: Final = 90
UNKNOWN_TOPIC_ID: Final = 100
FENCED_MEMBER_EPOCH: Final = 110
UNRELEASED_INSTANCE_ID: Final = 111
UNSUPPORTED_ASSIGNOR: Final = 112
STALE_MEMBER_EPOCH: Final = 113
TRANSACTION_ABORTABLE: Final = 120
INVALID_REGULAR_EXPRESSION: Final = 128

_NUMBERS: Final[Mapping[str, int]] = {
    "batch_too_large": MESSAGE_TOO_LARGE,
    "beyond_high_watermark": OFFSET_OUT_OF_RANGE,
    "disk_full": REQUEST_TIMED_OUT,
    "forbidden": TOPIC_AUTHORIZATION_FAILED,
    "idempotency_conflict": OUT_OF_ORDER_SEQUENCE,
    "invalid_request": INVALID_REQUEST,
    "lease_lost": UNKNOWN_MEMBER_ID,
    "limit_reached": POLICY_VIOLATION,
    "misplaced_key": INVALID_RECORD,
    "no_leader": NOT_LEADER,
    "not_caught_up": NOT_LEADER,
    "not_implemented": INVALID_CONFIG,
    "not_ready": NOT_LEADER,
    "offset_trimmed": OFFSET_OUT_OF_RANGE,
    "out_of_order_sequence": OUT_OF_ORDER_SEQUENCE,
    "outcome_unknown": REQUEST_TIMED_OUT,
    "producer_expired": UNKNOWN_PRODUCER_ID,
    "producer_fenced": INVALID_PRODUCER_EPOCH,
    "record_too_large": MESSAGE_TOO_LARGE,
    "shutting_down": NOT_LEADER,
    "stream_exists": TOPIC_EXISTS,
    "stream_replaced": UNKNOWN_TOPIC_OR_PARTITION,
    "throttled": REQUEST_TIMED_OUT,
    "unauthenticated": SASL_AUTHENTICATION_FAILED,
    "unknown_group": GROUP_ID_NOT_FOUND,
    "unknown_stream": UNKNOWN_TOPIC_OR_PARTITION,
}
"""Kafka's error codes by the codes of `requests/problems.py`. A retriable problem needs a code that
makes clients retry; NOT_LEADER also makes them look for the leader."""
_STALE: Final[Mapping[object, int]] = {
    "unknown": UNKNOWN_MEMBER_ID,
    "replaced": FENCED_INSTANCE_ID,
    "generation": ILLEGAL_GENERATION,
    "epoch": STALE_MEMBER_EPOCH,
}
"""Kafka's error codes by the `reason` of StaleMember."""
_SENT_AGAIN: Final = frozenset(
    {
        CORRUPT_MESSAGE,
        UNKNOWN_TOPIC_OR_PARTITION,
        NOT_LEADER,
        REQUEST_TIMED_OUT,
        MESSAGE_TOO_LARGE,
        NOT_COORDINATOR,
        OUT_OF_ORDER_SEQUENCE,
    }
)
"""Errors after which clients may resend the same records.

They split a batch that is too large, and resend an out-of-order batch after its predecessor.
"""


class Refusal(Exception):
    """An error response, with a Kafka error code."""

    def __init__(self, number: int, detail: str) -> None:
        super().__init__(detail)
        self.number = number
        self.detail = detail[:DETAIL_CHARS_MAX]
        """The message; it may quote a name that is as long as a string in a response can be."""

    @property
    def is_final(self) -> bool:
        """Whether clients never send the same records again after this error."""
        return self.number not in _SENT_AGAIN


def to_refusal(error: Exception, forbidden: int = TOPIC_AUTHORIZATION_FAILED) -> Refusal:
    """Convert `error` to a Kafka error; `forbidden` is the code for an authorization failure."""
    if isinstance(error, Refusal):
        return error
    if isinstance(error, BadKafkaBatch):
        return Refusal(error.code, str(error))
    if isinstance(error, StaleMember):
        return Refusal(_STALE[error.facts["reason"]], error.detail)
    if not isinstance(error, Problem | ReplicationError):
        logger.error("request failed", exc_info=error, extra=rate_limited())
        return Refusal(UNKNOWN_SERVER_ERROR, "internal error while handling the request")
    problem = to_problem(error, writes=True)
    number = forbidden if problem.code == "forbidden" else _NUMBERS.get(problem.code)
    return Refusal(UNKNOWN_SERVER_ERROR if number is None else number, problem.detail)


def group_refusal_of(error: Exception, forbidden: int = GROUP_AUTHORIZATION_FAILED) -> Refusal:
    """Convert `error` to a Kafka error for a group member or a transactional producer.

    Leadership errors and timeouts become NOT_COORDINATOR, so that the client looks up the
    coordinator again.
    """
    if isinstance(error, StreamReplaced):  # the consumer gives up its position
        return Refusal(ILLEGAL_GENERATION, error.detail)
    refusal = to_refusal(error, forbidden)
    if refusal.number in (NOT_LEADER, REQUEST_TIMED_OUT):
        return Refusal(NOT_COORDINATOR, refusal.detail)
    return refusal


def controller_refusal_of(error: Exception) -> Refusal:
    """Convert `error` to a Kafka error for an admin client; NOT_LEADER becomes NOT_CONTROLLER."""
    refusal = to_refusal(error)
    if refusal.number == NOT_LEADER:
        return Refusal(NOT_CONTROLLER, refusal.detail)
    return refusal
