"""Filtered listings. Nodes before 0.11.0 refuse the filters, so the client applies them too."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

from ...common.patterns import Patterns
from ..arguments import checked_patterns
from ..errors import InvalidRequest
from ..models.streams import StreamInfo, streams_from
from ..protocol import wire
from ..transport.call import Call
from ..transport.caller import ClusterCaller
from ..transport.retry import Attempts

T = TypeVar("T")

_FILTER_CHARS_MAX = 2_000
"""Longest filter that is sent: proxies limit the length of a URL."""


async def call_with_filters(
    caller: ClusterCaller,
    call: Call,
    filters: Mapping[str, wire.Parameter],
    attempts: Attempts,
    decode: Callable[[Any], T],
) -> T:
    """Return a listing that has at least what the query parameters `filters` select."""
    sent = {
        name: value
        for name, value in filters.items()
        if value is not None and len(str(value)) <= _FILTER_CHARS_MAX
    }
    if sent:
        with suppress(InvalidRequest):
            return await caller.call(replace(call, query={**call.query, **sent}), attempts, decode)
    return await caller.call(call, attempts, decode)


async def list_streams(
    caller: ClusterCaller, call: Call, pattern: str | Sequence[str] | None, attempts: Attempts
) -> list[StreamInfo]:
    """Return the streams that match `pattern`, given the `call` that lists all."""
    if pattern is None:
        return await caller.call(call, attempts, streams_from)
    patterns = Patterns(checked_patterns(pattern))
    filters = {"streams": patterns.text}
    listed = await call_with_filters(caller, call, filters, attempts, streams_from)
    return [stream for stream in listed if patterns.match(stream.name)]
