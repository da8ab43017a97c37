"""Audit events for Kafka admin requests, which `audit.py` records like those over HTTP."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

from ..requests.admission.audit import DONE, AuditEvent, bounded_body, log
from .calls import Call, address_of
from .protocol.fields import Values
from .protocol.messages import Message

_AUDITED: Final = (
    "CreateTopics",
    "DeleteTopics",
    "DeleteRecords",
    "AlterConfigs",
    "CreatePartitions",
    "DeleteGroups",
    "IncrementalAlterConfigs",
    "OffsetDelete",
)


async def audit_request(call: Call, message: Message, response: Values) -> None:
    """Record a Kafka admin request in `_audit`.

    If every item failed, the recorded outcome is the first error code.
    """
    context = call.broker.context
    if (
        message.name not in _AUDITED
        or context.access.is_open
        or call.fields.get("only_check")
        or not call.broker.is_leading  # then nothing was done
    ):
        return
    errors = list(_error_codes(response))
    outcome = DONE if not all(errors) else f"Kafka's error {errors[0]}"
    who, request = call.caller.name, f"Kafka {message.name}"
    if outcome == DONE or context.audit.should_record(who, f"{request} {outcome}"):
        await _record_event(call, request, call.fields, outcome)


async def audit_creation(call: Call, topics: list[str]) -> None:
    """Record the topics that a Metadata request created automatically."""
    if topics and not call.broker.context.access.is_open:
        await _record_event(call, "Kafka Metadata", {"created": topics}, DONE)


async def _record_event(call: Call, request: str, body: Values, outcome: str) -> None:
    context = call.broker.context
    event = AuditEvent(
        time.time_ns() // 1_000_000,
        call.caller.name,
        address_of(call.transport),
        request,
        bounded_body(body),
        outcome,
        context.request_id(None),
        context.config.id,
    )
    log(event)
    await context.audit.record_event(context.live_replica(), event)


def _error_codes(response: Any) -> Iterator[int]:
    """Yield Kafka's error code for each item of a response; 0 means success."""
    if isinstance(response, list):
        for each in response:
            yield from _error_codes(each)
    elif isinstance(response, dict):
        inner = [each for each in response.values() if isinstance(each, list)]
        if response.get("error") or not inner:
            yield response.get("error", 0)
        else:
            yield from _error_codes(inner)
