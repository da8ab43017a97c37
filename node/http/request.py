"""The HTTP request class, query parameter parsing, and waiting for a read's consistency level."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Protocol, TypeVar
from urllib.parse import parse_qsl

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType, inspect

from ...common.units import KiB
from ..requests.admission.access import STRANGER, Caller
from ..requests.admission.context import Context
from ..requests.admission.slot import ConnectionSlot
from ..requests.problems import invalid
from ..requests.queries import LevelQuery, Query, StreamQuery
from ..requests.reads.freshness import LEVEL_TIMEOUT_S, check_lag, reach_index, started
from .feeds import Feeds
from .history import History
from .validation import refusal

_INTEGER = re.compile(r"-?[0-9]{1,30}", re.ASCII)

Q = TypeVar("Q", bound=Query)


class Forwarding(Protocol):
    """A sender of requests to other nodes; `forward.py` implements it."""

    async def send(
        self, request: Request, base_url: str, term: int, timeout_s: float
    ) -> web.Response: ...


class Request(web.BaseRequest):
    """An aiohttp request, extended with the node's context, the route, the caller and the body."""

    context: Context
    slot: ConnectionSlot
    """The connection's slot in the node's limit on open connections."""
    forwarder: Forwarding
    history: History
    feeds: Feeds
    id: str = ""
    address: str | None = None
    """The route's path template from `routes.py`; None if no route matches."""
    names: Mapping[str, str] = {}
    """Path parameters by name."""
    parameters: Mapping[str, str] = {}
    """Query parameters as text, once `read_query` has run; bytes that are not UTF-8 are
    surrogates."""
    caller: Caller = STRANGER
    """The caller that the token identifies."""
    allowed_origin: str | None = None
    """Origin of the requesting web page, if it is an allowed cross-origin request; else None."""
    body: bytes | None = None
    """The body; None until it is read."""
    body_bytes_taken: int = 0
    """Bytes of the node's body budget that the request holds."""
    has_waited: bool = False
    """Whether the request was a long poll, which the latency metrics leave out."""


def partitions_of(request: Request, stream: str) -> list[str] | UnsetType:
    """Return the names of a stream's partitions if it has several."""
    names = request.context.live_replica().reads.partitions(stream)
    return names if len(names) > 1 else UNSET


# ---- parameters


_HEADERS: Final = "header.NAME"
"""Name of the query struct's field that collects all `header.<name>` parameters."""
_PARAMETERS_MAX: Final = 100
_INLINE_CHARS_MAX: Final = 64 * KiB
"""Longest query string parsed on the event loop; a few megabytes can take a second."""


async def read_query(request: Request, wanted: type[Q]) -> Q:
    """Return the request's parameters; raises Problem `invalid_request`.

    A QUERY, which is a GET with a body, has parameters in that body too. The header
    `Cute-Stream-Id` means the same as `stream_id`; older nodes ignore it instead of refusing.
    """
    raw = request.rel_url.raw_query_string
    if request.method == "QUERY" and request.body:
        raw = f"{raw}&{request.body.decode(errors='surrogateescape')}"
    came: dict[str, Any] = {}
    if len(raw) <= _INLINE_CHARS_MAX:
        pairs = _parsed(raw) if raw else []
    else:
        async with request.context.unpacking:
            pairs = await asyncio.to_thread(_parsed, raw)
    request.parameters = dict(pairs)
    integers = _integers(wanted)
    for name, text in pairs:
        if name in came:
            raise invalid(name, "duplicate parameter")
        came[name] = int(text) if name in integers and _INTEGER.fullmatch(text) else text
    if _HEADERS in wanted.__struct_encode_fields__:
        named = [name for name in came if name.startswith("header.")]
        came[_HEADERS] = {name.removeprefix("header."): came.pop(name) for name in named}
    if issubclass(wanted, StreamQuery) and "Cute-Stream-Id" in request.headers:
        came.setdefault("stream_id", request.headers["Cute-Stream-Id"])
    try:
        return msgspec.convert(came, wanted)
    except msgspec.ValidationError as error:
        raise refusal(error, wanted, came, what="parameter") from error


def _parsed(raw: str) -> list[tuple[str, str]]:
    try:
        return parse_qsl(
            raw, keep_blank_values=True, errors="surrogateescape", max_num_fields=_PARAMETERS_MAX
        )
    except ValueError:
        raise invalid("parameters", f"expected at most {_PARAMETERS_MAX}") from None


_integers_of: dict[type[Query], frozenset[str]] = {}


def _integers(wanted: type[Query]) -> frozenset[str]:
    """Return the names of the parameters that are numbers."""
    if wanted not in _integers_of:
        info = inspect.type_info(wanted)
        assert isinstance(info, inspect.StructType)
        _integers_of[wanted] = frozenset(f.encode_name for f in info.fields if _is_integer(f.type))
    return _integers_of[wanted]


def _is_integer(info: inspect.Type) -> bool:
    if isinstance(info, inspect.UnionType):
        return any(_is_integer(choice) for choice in info.types)
    if isinstance(info, inspect.LiteralType):
        return all(isinstance(value, int) for value in info.values)
    return isinstance(info, inspect.IntType)


# ---- waiting


@contextmanager
def waiting(request: Request) -> Iterator[None]:
    """Register a long poll with `Context.waiting`; it is cancelled if the client disconnects."""
    if request.transport is None:
        raise ConnectionResetError("the client disconnected")
    with request.context.waiting(request.transport, request.caller):
        request.has_waited = True
        yield


async def reach_level(request: Request, query: LevelQuery) -> None:
    """Return once local state is as fresh as `query` requires.

    Raises Problem `invalid_request`, `throttled`; NotCaughtUp, TooStale, NoLeader.
    """
    bounded = query.consistency == "bounded"
    if bounded and isinstance(query.max_lag_ms, UnsetType):
        raise invalid("max_lag_ms", "required with consistency=bounded")
    if not bounded and not isinstance(query.max_lag_ms, UnsetType):
        raise invalid("max_lag_ms", "requires consistency=bounded")
    context = request.context
    if not context.has_caught_up:
        await started(context)
    replica = context.live_replica()
    if not isinstance(query.after, UnsetType) and replica.status.applied_index < query.after:
        with waiting(request):
            await reach_index(context, query.after)
    if query.consistency == "linearizable":
        await replica.reads.barrier(timeout_s=LEVEL_TIMEOUT_S)
    check_lag(query, replica.status.lag_ms)
