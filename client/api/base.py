"""The base class of the groups of API calls that `AsyncClient` inherits."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from operator import itemgetter
from os import PathLike, environ
from ssl import SSLContext
from time import monotonic
from types import TracebackType
from typing import Self

from ...common.health.status import is_starting_alone
from ..errors import BatchTooLarge, ClusterUnreachable, CuteError, RecordTooLarge, Unavailable
from ..models.cluster import ClusterInfo, cluster_from
from ..models.descriptions import stream_info_from
from ..parameters.arguments import (
    checked_application_name,
    checked_choice,
    checked_count,
    checked_items,
    checked_min_index,
    checked_timeout,
    checked_token,
)
from ..protocol import wire
from ..transport.caller import ClusterCaller
from ..transport.calls.call import Call
from ..transport.calls.freshness import CONSISTENCIES, NO_SESSION, UNBOUNDED, Freshness
from ..transport.calls.retry import Attempts
from ..transport.endpoints import Endpoints, ReadFrom
from ..transport.links.schemes import bare_tls_addresses, default_urls, with_tls
from ..transport.links.trust import load_ca_context
from ..transport.links.urls import split_urls
from ..transport.routes import Routes
from .partial_results import PartialResults

DEFAULT_TIMEOUT_S = 30.0
_BOOTSTRAP_S = 5.0
"""Longest wait for a new lone node to form its cluster, which takes 2 s by default."""
_POLL_S = 0.05


def nodes_and_trust(
    urls: Sequence[str] | str | None,
    ca: str | PathLike[str] | SSLContext | None,
    token: str | None,
) -> tuple[list[str], SSLContext | None]:
    """Return the nodes' addresses and the TLS context for a client's arguments.

    CUTE_CA belongs to the cluster in CUTE_SERVER, so it does not apply to explicit `urls`, unless
    one is a bare address that means TLS. In the result, a bare one means TLS only with a context.
    """
    has_token, listed_ca = checked_token(token) is not None, environ.get("CUTE_CA") or None
    if urls is None:
        urls = default_urls(has_token=has_token)
        if ca is None:
            ca = listed_ca
    urls = [url for text in checked_items("urls", urls, str) for url in split_urls(text)]
    if ca is None and (secured := bare_tls_addresses(urls, has_token=has_token)):
        urls, ca = with_tls(urls, secured), listed_ca
    return urls, ca if ca is None or isinstance(ca, SSLContext) else load_ca_context(ca)


class Calls:
    """A client's connections and session. Each subclass is one part of `AsyncClient`, and can be
    used alone as a client that imports faster.
    """

    def __init__(
        self,
        urls: Sequence[str] | str | None = None,
        *,
        token: str | None = None,
        ca: str | PathLike[str] | None = None,
        timeout: float = DEFAULT_TIMEOUT_S,
        strict: bool = False,
        read_from: ReadFrom | None = None,
        application_name: str | None = None,
    ) -> None:
        """Take the arguments of `AsyncClient`."""
        self._timeout = checked_timeout(timeout)
        """Default time limit of a call, in seconds."""
        token = checked_token(token)
        urls, trust = nodes_and_trust(urls, ca, token)
        scheme = "http" if trust is None else "https"
        endpoints = Endpoints(urls, scheme, read_from, has_token=token is not None)
        self._caller = ClusterCaller(
            endpoints, trust, token, checked_application_name(application_name)
        )
        self._default_consistency = "local" if read_from == "followers" else "linearizable"
        self._routes = Routes(self._caller)
        self._partial = PartialResults(self._caller, self._timeout, is_strict=strict)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections, and end all waiting calls."""
        await self._caller.close()

    async def cluster(self, *, timeout: float | None = None) -> ClusterInfo:
        """Return members, leader and progress as one node sees them; ask the leader if known."""
        call = Call("GET", wire.build_path("v1", "cluster"), leader_first=True)
        attempts = self._new_attempts(timeout)
        info = await self._caller.call(call, attempts, cluster_from)
        with suppress(Unavailable, ClusterUnreachable):
            until = min(attempts.deadline - _POLL_S, monotonic() + _BOOTSTRAP_S)
            while is_starting_alone(info) and monotonic() < until:
                await self._caller.lifetime.sleep(_POLL_S)
                info = await self._caller.call(call, attempts, cluster_from)
            for _ in self._caller.urls[1:]:
                if info.fenced_by is None:
                    break
                self._caller.switch_node()  # another address may lead to its successor
                info = await self._caller.call(call, attempts, cluster_from)
        self._caller.update_cluster_view(info)
        return info

    def _new_attempts(self, timeout: float | None, extra_s: float = 0.0) -> Attempts:
        """Return the retry state for a new call, with a deadline `timeout` + `extra_s` from now."""
        seconds = self._timeout if timeout is None else checked_timeout(timeout)
        return Attempts(monotonic() + seconds + extra_s)

    def _consistency(
        self, named: str | None, *, is_local: bool = False, choices: tuple[str, ...] = CONSISTENCIES
    ) -> str:
        """Return the consistency of a read: the one that the caller has named, or else the default.

        `is_local` is True for a read that waits for an index or for records, or has a cursor.
        Raises ValueError.
        """
        if named is None:
            return "local" if is_local else self._default_consistency
        checked_choice("consistency", named, choices)
        return named

    def _consistency_params(
        self, consistency: str | None, max_lag_ms: int | None = None, after: int | None = None
    ) -> dict[str, wire.Parameter]:
        """Return the query parameters that say how up to date a node must be to serve a read.

        `after` is an index from the caller. The call's `Freshness` adds the session token.
        """
        params: dict[str, wire.Parameter] = {
            "consistency": self._consistency(consistency, is_local=after is not None)
        }
        if max_lag_ms is not None:
            params["max_lag_ms"] = checked_count("max_lag_ms", max_lag_ms)
        if after is not None:
            params["after"] = checked_count("after", after)
        return params

    def _description_call(
        self,
        path: str,
        consistency: str | None = None,
        after: int | None = None,
        query: Mapping[str, wire.Parameter] | None = None,
    ) -> Call:
        """Return the read of a description or a listing, for these arguments of the caller's."""
        level = self._consistency(consistency, is_local=after is not None, choices=UNBOUNDED)
        freshness = Freshness(checked_min_index(after))
        return Call.read(path, {**(query or {}), "consistency": level}, freshness)

    async def _size_refusal(
        self, refusal: BatchTooLarge, largest: Iterable[tuple[str, int]]
    ) -> CuteError:
        """Return RecordTooLarge if a single record of a refused batch exceeds its stream's
        `max.message.bytes`; otherwise return `refusal` unchanged.

        `largest` has pairs of a stream's name and the size of a record for it, in bytes.
        """
        for stream, size in dict(sorted(largest, key=itemgetter(1))).items():
            path = wire.build_path("v1", "streams", stream)
            call = Call.read(path, {"consistency": "local"}, NO_SESSION)
            try:
                info = await self._caller.call(call, self._new_attempts(None), stream_info_from)
            except CuteError:
                return refusal
            limit = info.config.get("max.message.bytes")
            if isinstance(limit, int) and size > limit:
                detail = (
                    f"record of {size} bytes exceeds max.message.bytes of stream {stream} ({limit})"
                )
                return RecordTooLarge(detail, facts=refusal.facts | {"limit_bytes": limit})
        return refusal
