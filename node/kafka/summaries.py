"""A Kafka request's outcome in the terms of the other protocols, for metrics and `Activity`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final

from ...common.client_names import NAME_CHARS_MAX
from ...replication.errors import ReplicationError
from ...storage.batches.kafka import MESSAGE_TOO_LARGE, BadKafkaBatch
from ..requests.activity.summary import (
    CREATION_FORBIDDEN,
    AccessKind,
    RequestSummary,
    Sender,
    StreamError,
)
from ..requests.admission.access import Caller
from ..requests.problems import TABLE, Problem
from .protocol import errors
from .protocol.envelope import Request
from .protocol.errors import Refusal
from .protocol.fields import Values

RELAY_CLIENT: Final = "cute-relay"
"""The client id of the requests that a follower forwards."""

_ERRORS_MAX: Final = 5_000
"""Limit on the errors of one request that are counted, which bounds the time for that."""
_ACCESS: Final[Mapping[str, AccessKind]] = {"Produce": "write", "Fetch": "read"}
_BEFORE_PRODUCE: Final = (
    "SaslHandshake",
    "SaslAuthenticate",
    "Metadata",
    "InitProducerId",
    "AddPartitionsToTxn",
)
_BARRING: Final = ("unauthenticated", "forbidden", "limit_reached")
"""Errors of `_BEFORE_PRODUCE` that count as a refused append."""
_WAITING: Final = ("JoinGroup", "SyncGroup")
"""Requests that wait for a group's other members."""
_STEPS: Final = (
    errors.MEMBER_ID_REQUIRED,
    errors.REBALANCE_IN_PROGRESS,
    errors.UNSTABLE_OFFSET_COMMIT,
)
"""Errors that only tell a working client its next step."""
_NUMBERS_BY_CODE: Final = {
    "beyond_high_watermark": [errors.OFFSET_OUT_OF_RANGE],
    "forbidden": [
        errors.TOPIC_AUTHORIZATION_FAILED,
        errors.GROUP_AUTHORIZATION_FAILED,
        errors.CLUSTER_AUTHORIZATION_FAILED,
        errors.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    ],
    "lease_lost": [
        errors.ILLEGAL_GENERATION,
        errors.UNKNOWN_MEMBER_ID,
        errors.FENCED_INSTANCE_ID,
        errors.FENCED_MEMBER_EPOCH,
        errors.STALE_MEMBER_EPOCH,
    ],
    "limit_reached": [errors.POLICY_VIOLATION, errors.GROUP_FULL],
    "no_leader": [
        errors.LEADER_NOT_AVAILABLE,
        errors.NOT_LEADER,
        errors.COORDINATOR_NOT_AVAILABLE,
        errors.NOT_COORDINATOR,
        errors.NOT_CONTROLLER,
        errors.FENCED_LEADER_EPOCH,
    ],
    "not_ready": [errors.COORDINATOR_LOAD_IN_PROGRESS, errors.UNKNOWN_LEADER_EPOCH],
    "out_of_order_sequence": [errors.OUT_OF_ORDER_SEQUENCE],
    "outcome_unknown": [errors.REQUEST_TIMED_OUT, errors.UNKNOWN_SERVER_ERROR],
    "producer_expired": [
        errors.UNKNOWN_PRODUCER_ID,
        errors.INVALID_PRODUCER_ID_MAPPING,
        errors.TRANSACTION_ABORTABLE,
    ],
    "producer_fenced": [errors.INVALID_PRODUCER_EPOCH, errors.PRODUCER_FENCED],
    "record_too_large": [MESSAGE_TOO_LARGE],
    "stream_exists": [errors.TOPIC_EXISTS],
    "unauthenticated": [errors.SASL_AUTHENTICATION_FAILED, errors.UNSUPPORTED_SASL_MECHANISM],
    "unknown_group": [errors.GROUP_ID_NOT_FOUND],
    "unknown_stream": [errors.UNKNOWN_TOPIC_OR_PARTITION, errors.UNKNOWN_TOPIC_ID],
}
_CODES: Final = {number: code for code, numbers in _NUMBERS_BY_CODE.items() for number in numbers}


class Trace:
    """The topics and errors of one request, collected while it is handled."""

    __slots__ = ("errors", "has_waited", "is_fenced", "topics")

    def __init__(self) -> None:
        self.topics: set[str] = set()
        self.errors: list[StreamError] = []
        self.has_waited = False
        """Whether the request has waited on purpose: for records, a quota, or after a failover."""
        self.is_fenced = False
        """Whether a newer producer has the transactional id; Kafka's code has other causes too."""

    @property
    def status(self) -> int:
        """The HTTP status that corresponds to the first error; 200 without one."""
        if not self.errors:
            return 200
        _, code = self.errors[0]
        return TABLE[code].status

    def add_error(self, topic: str, error: Exception) -> None:
        if len(self.errors) < _ERRORS_MAX:
            self.errors.append((topic, _code_of(error)))

    def add_failure(self, request: Request, error: Exception) -> None:
        """Add an error that closes the connection, unless it repeats that of a part."""
        if self.errors:
            return
        if request.message.name == "Produce":
            self.topics.update(topic["name"] for topic in request.fields["topics"])
        for topic in self.topics or [""]:
            self.add_error(topic, error)

    def add_response(self, request: Request, values: Values) -> None:
        """Add the errors in a response, or in a part of one.

        Produce and Fetch add their own, whose causes Kafka's codes do not tell apart. An error of
        ApiVersions is a step in negotiating its version.
        """
        if request.message.name not in ("Produce", "Fetch", "ApiVersions"):
            self.errors += islice(_errors_in(values, ""), _ERRORS_MAX - len(self.errors))

    def summarize(
        self, request: Request, caller: Caller, address: str | None, began: float
    ) -> RequestSummary:
        name = request.message.name
        summary = RequestSummary(
            ("kafka", name),
            caller,
            Sender("kafka", address, request.client[:NAME_CHARS_MAX]),
            _ACCESS.get(name, "other"),
            self.topics,
            began,
            has_waited=self.has_waited or name in _WAITING,
            request_id=str(request.correlation),
            errors=self.errors,
        )
        if self.errors and (barring := self._barring_errors(request, caller)):
            summary.errors = barring
            summary.precedes_appends = True
        return summary

    def _barring_errors(self, request: Request, caller: Caller) -> list[StreamError]:
        """Return the errors that stop a producer outside Produce, once for each topic."""
        name = request.message.name
        if self.is_fenced and name != "AddPartitionsToTxn":  # only that names its own topics
            return [("", "producer_fenced")]
        if name not in _BEFORE_PRODUCE:
            return []
        wants_creation = name == "Metadata" and request.fields.get("may_create")
        barring = []
        for topic, code in dict.fromkeys(self.errors):
            is_uncreated = wants_creation and topic and code == "unknown_stream"
            if code in _BARRING or self.is_fenced:
                barring.append((topic, code))
            elif is_uncreated and not caller.may("write", stream=topic):
                barring.append((topic, CREATION_FORBIDDEN))
        return barring


def is_forwarded(request: Request) -> bool:
    """Return whether a follower has sent the request. None forwards those that carry records."""
    return request.client == RELAY_CLIENT and request.message.name not in _ACCESS


def _code_of(error: Exception) -> str:
    if isinstance(error, Problem | ReplicationError):
        return error.code
    if isinstance(error, Refusal | BadKafkaBatch):
        return _code_of_number(errors.to_refusal(error).number)
    return "outcome_unknown"


def _code_of_number(number: int) -> str:
    return _CODES.get(number, "invalid_request")


def _errors_in(values: Values, topic: str) -> Iterator[StreamError]:
    topic = values.get("name") or topic
    number = values.get("error")
    if number and number not in _STEPS:
        yield topic, _code_of_number(number)
    for value in values.values():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            for member in value:
                yield from _errors_in(member, topic)
