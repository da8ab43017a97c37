"""The partitions to which a client sends the keys of topics.

A routed append carries the id of its route, and the leader refuses it once the route has changed.
So a route is kept until such a refusal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Final, Literal

import msgspec

from ...common.partitioners import DEFAULT_PARTITIONER, Partitioner, hash_keys, partition_of
from ...common.partitions import topic_of
from ...common.routes import ADDED_PARTITIONS, CHANGED_ROUTE
from ..errors import CuteError, Forbidden, PartitionRequired, Unavailable, UnknownStream
from ..models.decoding import Decoder
from ..partitions import partition_required
from ..protocol import wire
from .caller import ClusterCaller
from .calls.call import Call
from .calls.retry import Attempts

REFRESH_S: Final = 3.0
"""Age at which a route without an id is requested again, when it is next needed."""
TOPICS_MAX: Final = 10_000
_FREE_KEYS: Final = (
    "its `partitioner` is none, so a key belongs to none of them. Name the partition"
)


@dataclass(frozen=True, slots=True)
class Route:
    """The mapping of a stream's keys to its partitions."""

    partitioner: Partitioner
    partitions: Sequence[str]
    """Names of the partitions, by number; of a plain stream, only its own."""
    is_compacted: bool = field(default=False, compare=False)
    id: str | None = None
    """The condition `if_route` of the appends that it routes; None if nodes cannot check it."""

    def lifetime_s(self, refresh_s: float) -> float:
        """Return the time after its request within which it routes newly accepted records.

        Without an id, a compacted topic's serves none: a tombstone would miss a misplaced value.
        """
        if self.id is not None:
            return inf
        return 0.0 if self.is_compacted else refresh_s

    def partition_for(self, key: bytes | None) -> str:
        """Return the name of a key's partition; without a key, that of the first."""
        if key is None:
            return self.partitions[0]
        return self.partitions[partition_of(key, len(self.partitions), self.partitioner)]

    def split(self, keys: Sequence[bytes | None]) -> dict[str, list[int]]:
        """Return the positions in `keys` by partition, for those partitions that have any."""
        count = len(self.partitions)
        positions: list[list[int]] = [[] for _ in range(count)]
        for position, key_hash in enumerate(hash_keys(keys, self.partitioner)):
            positions[key_hash % count].append(position)
        return {name: own for name, own in zip(self.partitions, positions, strict=True) if own}


@dataclass(frozen=True, slots=True)
class TopicRouting:
    """A node's response about a topic's partitioner."""

    partitioner: Literal["murmur2", "crc32", "fnv1a", "none"]
    partitions: Sequence[str]
    is_fixed: bool = True
    is_compacted: bool = False
    route_id: str | None = None

    def route(self, topic: str, partitioner: Partitioner | None = None) -> Route:
        """Return the route, by default with the topic's hash. Raises PartitionRequired for none."""
        if partitioner is None and self.partitioner != "none":
            partitioner = self.partitioner
        if partitioner is None and len(self.partitions) > 1:
            raise partition_required(topic, len(self.partitions), _FREE_KEYS)
        used = partitioner or DEFAULT_PARTITIONER
        return Route(used, self.partitions, self.is_compacted, self.route_id)


routing_from = Decoder(TopicRouting)


def is_outdated_route(failure: object) -> bool:
    """Return whether a routed append has failed because its topic has changed."""
    if isinstance(failure, PartitionRequired):
        return failure.facts.get("reason") in (ADDED_PARTITIONS, CHANGED_ROUTE)
    return isinstance(failure, UnknownStream)


def partitioner_path(topic: str) -> str:
    return wire.build_path("v1", "streams", topic, "partitioner")


class _Topic(msgspec.Struct):
    route: Route | None = None
    """The route with which the client may append; None until one is needed."""
    requested_at: float = -inf
    cluster: str | None = None
    """Id of the cluster that has given the route."""
    lock: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)
    """Held during a request for the route, which concurrent appends share."""
    begun_id: str | None = None
    """Id of the route that `begin_routing` has got."""


class Routes:
    """The streams that one client knows to be topics, and their routes."""

    def __init__(self, caller: ClusterCaller) -> None:
        self._caller = caller
        self._topics: dict[str, _Topic] = {}
        self._read_topics: set[str] = set()
        """The names whose reads by offset nodes have refused."""
        self.looked_up: set[str] = set()
        """The partitions whose next append must be followed by `begin_routing`."""

    def __contains__(self, stream: str) -> bool:
        return stream in self._topics

    def add(self, topic: str) -> _Topic:
        """Remember that nodes refuse the appends that name no partition of `topic`."""
        if len(self._topics) >= TOPICS_MAX and topic not in self._topics:
            self._topics.clear()
        return self._topics.setdefault(topic, _Topic())

    def forget(self, stream: str) -> None:
        self._topics.pop(stream, None)
        self._read_topics.discard(stream)

    def note_read_as_topic(self, topic: str) -> None:
        if len(self._read_topics) >= TOPICS_MAX:
            self._read_topics.clear()
        self._read_topics.add(topic)

    def was_read_as_topic(self, stream: str) -> bool:
        return stream in self._read_topics

    def cached(self, topic: str, since: float) -> Route | None:
        """Return the known route if it may be used for records that were accepted at `since`."""
        known = self._topics.get(topic)
        if known is None or known.route is None or known.cluster != self._caller.session.cluster:
            return None
        return (
            known.route if since < known.requested_at + known.route.lifetime_s(REFRESH_S) else None
        )

    async def for_appends(
        self, topic: str, deadline: float, since: float | None = None, refused: Route | None = None
    ) -> Route:
        """Return the route for records that were accepted at `since`, by default now.

        This fixes the topic's partitioner if it has none. The result is the same object for as long
        as the route stays the same, and is never the object `refused`.

        Raises only Refused: PartitionRequired if the topic cannot route keys, UnknownStream.
        """
        since = monotonic() if since is None else since
        known = self._topics.get(topic) or self.add(topic)
        if known.route is refused:
            known.route = None
        if (route := self.cached(topic, since)) is not None:
            return route
        await self._caller.lifetime.switch_to_loop()
        try:
            async with asyncio.timeout(deadline - monotonic()):
                await known.lock.acquire()
        except TimeoutError:
            raise Unavailable(f"timed out waiting for the partitioner of {topic}") from None
        try:
            return self.cached(topic, since) or await self._renew(topic, known, deadline)
        finally:
            known.lock.release()

    async def _renew(self, topic: str, known: _Topic, deadline: float) -> Route:
        requested_at = monotonic()
        route = await self._request("POST", topic, deadline)
        if known.route is None or known.route != route:
            known.route = route
        is_plain = route.id is None and len(route.partitions) == 1  # nothing would show its growth
        known.requested_at = -inf if is_plain else requested_at
        known.cluster = self._caller.session.cluster
        return known.route

    def note(self, topic: str, route: Route) -> None:
        """Let the next append request the route, unless the known one equals `route`."""
        known = self.add(topic)
        if known.route != route:
            known.route = None

    def note_look_up(self, topic: str, route: Route, partition: str) -> None:
        """Remember that the program has been told a key's partition, and may append it there."""
        known = self.add(topic)
        if route.is_compacted and route != known.route and route.id not in (None, known.begun_id):
            if len(self.looked_up) >= TOPICS_MAX:
                self.looked_up.clear()
            self.looked_up.add(partition)

    async def begin_routing(self, written: Sequence[str], deadline: float) -> None:
        """Have topics refuse misplaced keys if the program has routed one to a `written` partition.

        It follows the append, which later ones would otherwise overtake. So it raises nothing.
        """
        for topic in dict.fromkeys(topic_of(name) for name in written if name in self.looked_up):
            self.looked_up = {name for name in self.looked_up if topic_of(name) != topic}
            with suppress(CuteError):  # the next look-up leads to another attempt
                route = await self.look_up(topic, deadline)
                self.add(topic).begun_id = route.id

    async def look_up(self, topic: str, deadline: float, *, for_appends: bool = True) -> Route:
        """Request the leader's route. This fixes the topic's partitioner if the token may write.

        Without `for_appends`, a compacted topic does not begin to refuse misplaced keys.
        """
        try:
            route = await self._request("POST", topic, deadline, for_appends)
        except Forbidden:
            return await self._request("GET", topic, deadline)
        self.note(topic, route)
        return route

    async def _request(
        self, method: str, topic: str, deadline: float, for_appends: bool = True
    ) -> Route:
        # Not `writes`: whatever its outcome, no record has been sent.
        call = Call(
            method,
            partitioner_path(topic),
            {
                "consistency": "local" if method == "GET" else None,
                "for_appends": None if for_appends else 0,
            },
            leader_first=True,
            tells_timeout=method == "POST",
            hedge="write" if method == "POST" else None,
        )
        return (await self._caller.call(call, Attempts(deadline), routing_from)).route(topic)
