"""The view of a topic that a consumer or worker of all partitions keeps current.

A request that waits for records takes a slot of the node's `polls_max`, and often a connection. So
only a consumer's first partitions are *watched* that way, and a worker waits in just the first.
One listing of the group's positions shows which of the others have records.
"""

from __future__ import annotations

from dataclasses import replace

from ..arguments import checked_choice
from ..errors import UnknownGroup
from ..models.groups import GroupPosition, group_from
from ..models.streams import stream_info_from
from ..protocol import wire
from ..transport.call import Call
from ..transport.freshness import Freshness
from .groups import GroupCalls

WATCHED_MAX = 32
"""Number of partitions in which a consumer waits for records."""
REFRESH_S = 2.0
"""Interval at which added partitions are looked for."""
LISTED_PER_S = 1_000
"""Rate at which positions are listed while some partitions are not watched."""
LISTING_S_MIN = 0.25
"""Shortest interval between such listings."""


def covers_topic(partition: str | None) -> bool:
    """Return whether the option `partition` is "all". Raises ValueError unless that or None."""
    if partition is not None:
        checked_choice("partition", partition, ("all",))
    return partition is not None


class Topic:
    """The partitions of a topic, and one group's positions in them."""

    def __init__(self, log: GroupCalls, name: str, group: str, min_index: int = 0) -> None:
        """Raises ValueError if `name` is that of a later partition."""
        if "@" in name:
            raise ValueError(f'partition="all": expected the name of a topic, got {name!r}')
        self._log = log
        self._freshness = Freshness(min_index)
        self.name = name
        self.group = group
        self.partitions = [name]
        """Names of the known partitions, in order."""

    @property
    def watched(self) -> list[str]:
        return self.partitions[:WATCHED_MAX]

    @property
    def unwatched(self) -> list[str]:
        return self.partitions[WATCHED_MAX:]

    @property
    def refresh_s(self) -> float:
        """Pause between two of a consumer's looks at the topic."""
        return self.listing_s if self.unwatched else REFRESH_S

    @property
    def listing_s(self) -> float:
        """Shortest pause between two listings of positions."""
        return max(LISTING_S_MIN, len(self.partitions) / LISTED_PER_S)

    async def refresh(self, timeout: float | None = None) -> None:
        """Update `partitions`. Raises UnknownStream."""
        call = Call.read(wire.build_path("v1", "streams", self.name), freshness=self._freshness)
        attempts = self._log._new_attempts(timeout)
        info = await self._log._caller.call(call, attempts, stream_info_from)
        if len(info.partitions) > len(self.partitions):  # a lagging node may know fewer
            self.partitions = [*info.partitions]

    async def positions(
        self, consistency: str = "local", timeout: float | None = None, *, retries: bool = True
    ) -> dict[str, GroupPosition]:
        """Return the group's positions by stream, also those outside the topic.

        Without `retries`, raise the first refusal of a node.
        """
        path = wire.build_path("v1", "groups", self.group)
        call = Call.read(path, self._log._consistency_params(consistency), self._freshness)
        if not retries:
            call = replace(call, is_sent_once=True)
        try:
            group = await self._log._caller.call(call, self._log._new_attempts(timeout), group_from)
        except UnknownGroup:
            return {}
        return {position.stream: position for position in group.streams}
