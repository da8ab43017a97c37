"""The summary of an HTTP request for `Activity`, whether this node or the leader has served it."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import msgspec
from aiohttp import hdrs, web

from ...common.client_names import APPLICATION_HEADER, NAME_CHARS_MAX
from ..requests.activity.summary import RequestSummary, Sender
from ..requests.problems import TABLE
from .handlers.tx import appended_streams
from .request import Request


class Failure(msgspec.Struct):
    """The fields of a problem that say what was refused."""

    code: str
    part: str | None = None
    part_index: int | None = None


_failure_decoder: Final = msgspec.json.Decoder(Failure)


def failure_in(response: web.StreamResponse) -> Failure | None:
    """Return the problem in a response; a redirect to the leader counts as `no_leader`."""
    if response.status == HTTPStatus.TEMPORARY_REDIRECT:
        return Failure("no_leader")
    if response.status < HTTPStatus.BAD_REQUEST:
        return None
    body = response.body if isinstance(response, web.Response) else None
    try:
        failure = _failure_decoder.decode(body if isinstance(body, bytes) else b"")
    except (msgspec.DecodeError, UnicodeDecodeError):  # from a proxy in front of the leader
        return Failure("outcome_unknown")
    return failure if failure.code in TABLE else Failure("outcome_unknown")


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
    )
    if failure is not None:
        _add_failure(summary, request, failure)
    return summary


def _add_failure(summary: RequestSummary, request: Request, failure: Failure) -> None:
    if failure.part == "appends" and failure.part_index is not None:
        summary.streams = appended_streams(request)[failure.part_index :][:1]
    elif failure.part is not None and not summary.streams:
        summary.access = "other"  # a transaction without appends
    summary.errors = [(stream, failure.code) for stream in summary.streams or [""]]
    summary.precedes_appends = request.traits.precedes_appends
