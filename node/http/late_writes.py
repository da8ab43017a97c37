"""The streams that an HTTP request may change, and its refusal if it is too late for them."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import msgspec

from ...common.attempts import IF_STREAM_ID_HEADER
from ..requests.names import resolve_name
from ..requests.reads.freshness import LEVEL_TIMEOUT_S
from ..requests.writes.late_writes import Effect, LateWrite, check_after_catching_up, check_streams
from .bodies import read_body
from .request import Request


async def check_late_write(request: Request, timeout_s: float) -> None:
    """Check a request that has waited through a stall. Raises LateWrite, Problem."""
    if request.traits.takes_stream_id and IF_STREAM_ID_HEADER in request.headers:
        return  # the leader compares the ids
    # After a refusal with an unread body, the connection could not tell the retry from old input.
    streams = _named_streams(request, await read_body(request))
    if streams or "group" in request.match_info:
        check = partial(_check, request, streams)
        await check_after_catching_up(request.write, check, min(timeout_s, LEVEL_TIMEOUT_S))


def _named_streams(request: Request, body: bytes) -> list[str]:
    """Return the stored names of the streams in the request's path, parameters and body."""
    streams = [request.target.stored] if request.target.stored else []
    if (streams_in_body := request.traits.streams_in_body) is not None:
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):  # it is invalid
            streams += [resolve_name(name).stored for name in streams_in_body(request, body)]
    return streams


async def _check(request: Request, streams: list[str]) -> None:
    replica, write = request.context.live_replica(), request.write
    if not streams:  # the request is for a whole group
        streams = await replica.groups.streams_of(request.match_info["group"])
    check_streams(write, streams, effect=_effect_of(request))
    changes, since = replica.reads.changes, write.stalled_at
    may_be_replaced = changes.was_any_deleted(since) and changes.was_any_created(since)
    if request.traits.reaches_any_stream and may_be_replaced:
        raise LateWrite("its destination may have been recreated since")


def _effect_of(request: Request) -> Effect:
    if request.traits.only_creates:
        return "creates"
    # The routes that can remove records are those that take a stream's id.
    return "any" if request.method == "DELETE" or request.traits.takes_stream_id else "alters"
