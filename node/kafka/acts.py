"""Audit events for Kafka admin requests, which `audit.py` records like those over HTTP."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

from ..requests.admission.audit import DONE, Act, bounded, log
from .calls import Call, address_of
from .protocol.fields import Values
from .protocol.messages import Message

_ACTS: Final = (
    "CreateTopics",
    "DeleteTopics",
    "DeleteRecords",
    "AlterConfigs",
    "CreatePartitions",
    "DeleteGroups",
    "IncrementalAlterConfigs",
    "OffsetDelete",
)


async def note_act(call: Call, message: Message, answer: Values) -> None:
    """Record an administrative request in `_audit`; if all of it failed, with its first error."""
    context = call.broker.context
    if (
        message.name not in _ACTS
        or context.access.is_open
        or call.fields.get("only_check")
        or not call.broker.is_leading  # then nothing was done
    ):
        return
    errors = list(_errors(answer))
    outcome = DONE if not all(errors) else f"Kafka's error {errors[0]}"
    who, request = call.caller.name, f"Kafka {message.name}"
    if outcome == DONE or context.audit.is_news(who, f"{request} {outcome}"):
        await _note(call, request, call.fields, outcome)


async def note_creation(call: Call, topics: list[str]) -> None:
    """Record the topics that a Metadata request created automatically."""
    if topics and not call.broker.context.access.is_open:
        await _note(call, "Kafka Metadata", {"created": topics}, DONE)


async def _note(call: Call, request: str, body: Values, outcome: str) -> None:
    context = call.broker.context
    act = Act(
        time.time_ns() // 1_000_000,
        call.caller.name,
        address_of(call.transport),
        request,
        bounded(body),
        outcome,
        context.request_id(None),
        context.config.id,
    )
    log(act)
    await context.audit.note(context.live_replica(), act)


def _errors(answer: Any) -> Iterator[int]:
    """Yield Kafka's error code for each item of a response; 0 means success."""
    if isinstance(answer, list):
        for each in answer:
            yield from _errors(each)
    elif isinstance(answer, dict):
        inner = [each for each in answer.values() if isinstance(each, list)]
        if answer.get("error") or not inner:
            yield answer.get("error", 0)
        else:
            yield from _errors(inner)
