"""The partition to which `cute import` sends each line.

A line goes to the partition that it names. It goes to its key's partition if it names none, if the
topic is compacted and has a partitioner, or with `--by-key`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from math import inf
from time import monotonic
from typing import NamedTuple

import click

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import PartitionRequired
from cute_logger.client.internal import key_route, require_latest_state
from cute_logger.client.models.descriptions import StreamInfo, as_stored
from cute_logger.client.transport.routes import REFRESH_S, Route
from cute_logger.common.partitioners import DEFAULT_PARTITIONER, Partitioner
from cute_logger.common.partitions import number_at_end, public_name, stored_name
from cute_logger.replication.state.settings import has_free_keys, partitioner_of

from ...admin.keys import require_whole_stream
from ...admin.selection import is_topic, required_topics
from ...admin.state_streams import is_compacted
from .targets import RESTART_ADVICE


class Placement:
    """The partitions of an import's target, and the route of its keys. Names are stored ones."""

    def __init__(self, client: AsyncClient, stream: str) -> None:
        self.partitions: list[StreamInfo] = []
        """The partitions as the import has found them; empty until a line names one."""
        self.is_topic = False
        """True once a line that names no partition has found several."""
        self.returns_lost = False
        """True if the input has records that the target itself has lost."""
        self._client = client
        self._stream = stream
        self._first = stored_name(stream)
        self._has_latest_state = False
        self._has_routed = False
        self._named_route: Route | None = None
        """The route that overrides the partitions which keyed lines name."""
        self._route: Route | None = None
        """The leader's route; None until a key needs it."""
        self._expires_at = -inf

    @property
    def is_compacted(self) -> bool:
        return bool(self.partitions) and is_compacted(self.partitions[0])

    @property
    def routes_named_keys(self) -> bool:
        """Whether a keyed line goes to its key's partition even if it names another."""
        return self._named_route is not None

    @property
    def may_split_keys(self) -> bool:
        """Whether lines keep their partitions in a compacted topic whose hash is unknown."""
        if len(self.partitions) < 2 or not self.is_compacted:
            return False
        config = self.partitions[0].config
        return partitioner_of(config) is None and not has_free_keys(config)

    async def describe(self) -> None:
        """Look up `partitions`, unless they are known. Raises UnknownStream."""
        if self.partitions:
            return
        await self._require_latest_state()
        self.partitions = await describe_partitions(self._client, self._stream)
        partitioner = partitioner_of(self.partitions[0].config)
        if partitioner is not None and self.is_compacted and len(self.partitions) > 1:
            self._named_route = Route(partitioner, [each.name for each in self.partitions])

    def numbered(self, number: int) -> StreamInfo:
        """Return the partition for the input's partition `number`, after `describe`."""
        # The remainder keeps the records of a partition together.
        return self.partitions[number % len(self.partitions)]

    def named_by(self, source: str | None) -> str:
        """Return the partition of a line from `source`, such as clicks@2, regardless of its key."""
        return self._first if source is None else self.numbered(number_at_end(source)).name

    async def partition_for(self, key: bytes | None, source: str | None) -> str:
        """Return a line's partition. Raises PartitionRequired and click.ClickException."""
        named = self.named_by(source)
        if source is not None:
            route = self._named_route
            if key is None or route is None:
                return named
            if route.partition_for(key) == named:
                await self._begin_routing()
                return named
        elif not self.is_topic:
            await self._look_for_partitions()
            if not self.is_topic:
                return named
        if key is None:
            return named
        if monotonic() >= self._expires_at:
            await self._refresh_route()
        return named if self._route is None else self._route.partition_for(key)

    async def _look_for_partitions(self) -> None:
        """Set `is_topic`; a plain stream can get partitions during the import."""
        if monotonic() < self._expires_at:
            return
        await self._require_latest_state()
        self.is_topic = await is_topic(self._client, self._stream)
        if not self.is_topic:
            self._expires_at = monotonic() + REFRESH_S

    async def _begin_routing(self) -> None:
        """Have a compacted topic refuse misplaced keys, although no line has needed its route."""
        if not self._has_routed and not self.returns_lost:
            self._has_routed = True
            with suppress(PartitionRequired):  # it has some already, and the line adds none
                await key_route(self._client, self._stream)

    async def _refresh_route(self) -> None:
        """Request the route as a producer does, which fixes the topic's partitioner."""
        try:
            route = await key_route(self._client, self._stream)
        except PartitionRequired:
            if self.returns_lost:  # its keys fit no hash, so they return to their places
                self._named_route = None
                return
            _require_hash(await self._client.stream(self._stream))
            raise
        self._route = Route(route.partitioner, [*map(stored_name, route.partitions)])
        self._expires_at = monotonic() + REFRESH_S

    async def _require_latest_state(self) -> None:
        if not self._has_latest_state:
            await require_latest_state(self._client)
            self._has_latest_state = True


class EmptyTopic(NamedTuple):
    """The target of an import with `--by-key`, as `require_empty` has found it."""

    route: Route
    """Its names are the stored ones."""
    partitions: Mapping[str, StreamInfo]
    is_undecided: bool
    """True if neither the topic nor the user has chosen a partitioner."""
    has_own_hash: bool
    """True if the user has chosen one for this import that is not the topic's."""

    def partition_for(self, key: bytes | None, source: str | None) -> str:
        """Return the key's partition. A record without a key keeps the number of its source."""
        if key is not None or source is None:
            return self.route.partition_for(key)
        return self.route.partitions[number_at_end(source) % len(self.route.partitions)]


async def describe_partitions(client: AsyncClient, stream: str) -> list[StreamInfo]:
    """Return a stream's partitions in order, or the one that it names, under their stored names.

    Raises UnknownStream.
    """
    info = await client.stream(stream)
    partitions = (await required_topics(client, stream))[stream] if info.partitions else [info]
    return [*map(as_stored, partitions)]


async def require_empty(
    client: AsyncClient, stream: str, partitioner: Partitioner | None
) -> EmptyTopic:
    """Look up the stream's partitions. Raises click.ClickException if one has records.

    A copy is equal to its original only if it has no other records.
    """
    require_whole_stream(stream)
    await require_latest_state(client)
    partitions = {info.name: info for info in await describe_partitions(client, stream)}
    for name, info in partitions.items():
        if info.records:
            raise click.ClickException(
                f"expected an empty stream for --by-key, got records in {name}. To add records,"
                f" omit the option, or use `cute produce`; {RESTART_ADVICE}"
            )
    first, is_topic = partitions[stream], len(partitions) > 1
    setting = partitioner_of(first.config)
    chosen = partitioner or setting
    if is_topic and partitioner is None:
        _require_hash(first)
    if is_topic and is_compacted(first) and setting not in (None, chosen):
        raise click.ClickException(
            f"{stream} is compacted, and has the partitioner {setting}: with {chosen}, later values"
            " and tombstones would not replace the imported ones. Omit --partitioner, or change the"
            " setting"
        )
    return EmptyTopic(
        Route(chosen or DEFAULT_PARTITIONER, [*partitions]),
        partitions,
        is_undecided=is_topic and chosen is None,
        has_own_hash=partitioner not in (None, setting),
    )


def _require_hash(found: StreamInfo) -> None:
    """Raise click.ClickException if the topic's keys belong to no partition."""
    if has_free_keys(found.config):
        topic = stored_name(found.name)
        raise click.ClickException(
            f"{topic} has partitioner=none, so a line with a key must name its partition. Import"
            f' into one, such as {public_name(topic)}, or give each line a field such as "stream":'
            f' "{public_name(topic)}" and omit --by-key'
        )
