"""The partitions to which a client sends the keys of topics."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Final

import msgspec

from ...common.partitioners import Partitioner, hash_keys, partition_of
from ..errors import Forbidden, Unavailable
from ..models.decoding import Decoder
from ..protocol import wire
from .caller import ClusterCaller
from .calls.call import Call
from .calls.retry import Attempts

REFRESH_S: Final = 3.0
"""Age at which a route is requested again, when it is next needed."""
TOPICS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class Route:
    """The mapping of a stream's keys to its partitions."""

    partitioner: Partitioner
    partitions: Sequence[str]
    """Names of the partitions, by number; of a plain stream, only its own."""
    is_compacted: bool = field(default=False, compare=False)
    """If so, it must not be used for later records: a tombstone would miss a misplaced value."""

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


route_from = Decoder(Route)


def partitioner_path(topic: str) -> str:
    return wire.build_path("v1", "streams", topic, "partitioner")


class _Topic(msgspec.Struct):
    route: Route | None = None
    """The route with which the client may append; None until one is needed."""
    requested_at: float = -inf
    lock: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)
    """Held during a request for the route, which concurrent appends share."""

    def fresh_route(self, since: float) -> Route | None:
        """Return the route if it may be used for records that were accepted at `since`."""
        if self.route is not None and self.route.is_compacted and self.requested_at <= since:
            return None
        return self.route if monotonic() < self.requested_at + REFRESH_S else None


class Routes:
    """The streams that one client knows to be topics, and their routes."""

    def __init__(self, caller: ClusterCaller) -> None:
        self._caller = caller
        self._topics: dict[str, _Topic] = {}
        self._read_topics: set[str] = set()
        """The names whose reads by offset nodes have refused."""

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

    async def for_appends(self, topic: str, deadline: float, since: float | None = None) -> Route:
        """Return a recent route, and fix the topic's partitioner if it has none.

        A compacted topic's route has been requested after `since`, by default after this call.
        Raises only Refused: PartitionRequired if the topic's keys rule out routing, UnknownStream.
        """
        since = monotonic() if since is None else since
        known = self._topics.get(topic) or self.add(topic)
        if (route := known.fresh_route(since)) is not None:
            return route
        await self._caller.lifetime.switch_to_loop()
        try:
            async with asyncio.timeout(deadline - monotonic()):
                await known.lock.acquire()
        except TimeoutError:
            raise Unavailable(f"timed out waiting for the partitioner of {topic}") from None
        try:
            if (route := known.fresh_route(since)) is None:
                requested_at = monotonic()
                route = known.route = await self._request("POST", topic, deadline)
                known.requested_at = requested_at if len(route.partitions) > 1 else -inf
            return route
        finally:
            known.lock.release()

    def note_partitions(self, topic: str, count: int) -> None:
        """Let the next append request the route, unless that has `count` partitions."""
        known = self.add(topic)
        if known.route is not None and len(known.route.partitions) != count:
            known.requested_at = -inf

    async def look_up(self, topic: str, deadline: float) -> Route:
        """Like `for_appends`, for any token."""
        try:
            return await self.for_appends(topic, deadline)
        except Forbidden:
            return await self._request("GET", topic, deadline)

    async def _request(self, method: str, topic: str, deadline: float) -> Route:
        # Not `writes`: whatever its outcome, no record has been sent.
        call = Call(
            method,
            partitioner_path(topic),
            {"consistency": "local" if method == "GET" else None},
            leader_first=True,
            tells_timeout=method == "POST",
            hedge="write" if method == "POST" else None,
        )
        return await self._caller.call(call, Attempts(deadline), route_from)
