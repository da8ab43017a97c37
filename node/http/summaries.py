"""The summary of an HTTP request for `Activity`, whether this node or the leader has served it."""

from __future__ import annotations

from typing import Final

from aiohttp import hdrs

from ...common.client_names import APPENDS_TO_HEADER, APPLICATION_HEADER, NAME_CHARS_MAX
from ..requests.activity.summary import RequestSummary, Sender
from .failures import Failure
from .handlers.tx import appended_streams
from .request import Request

_STEPS_OF_CREATION: Final = ("stale_ticket", "stream_exists")
"""Errors after which a client that creates a stream still appends to it."""


def summarize(
    request: Request, route: tuple[str, str], status: int | None, failure: Failure | None
) -> RequestSummary:
    """Describe a request; `status` is None unless it has got its whole response."""
    headers, traits = request.headers, request.traits
    name = headers.get(APPLICATION_HEADER) or headers.get(hdrs.USER_AGENT, "")
    summary = RequestSummary(
        route,
        request.caller,
        Sender("http", request.slot.address, name[:NAME_CHARS_MAX]),
        traits.access,
        traits.streams_of(request),
        request.began,
        request.has_waited or traits.takes_long,
        status is None,
        request.id,
        count=request.write.calls,
    )
    if failure is not None:
        _add_failure(summary, request, failure)
    return summary


def _add_failure(summary: RequestSummary, request: Request, failure: Failure) -> None:
    if failure.part == "appends" and failure.part_index is not None:
        summary.streams = appended_streams(request)[failure.part_index :][:1]
    elif failure.part is not None and not summary.streams:
        summary.access = "other"  # a transaction without appends
    elif APPENDS_TO_HEADER in request.headers and failure.code not in _STEPS_OF_CREATION:
        summary.access = "write"
        summary.streams = [request.headers[APPENDS_TO_HEADER]]
    summary.errors = [(stream, failure.code) for stream in summary.streams or [""]]
    summary.precedes_appends = request.traits.precedes_appends
