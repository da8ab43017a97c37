"""Follower fetching (KIP-392): which node serves a consumer that names its rack.

The leader sends such a consumer to a follower or learner in that rack. A follower serves it only
while read barriers show that it keeps up, and otherwise sends it back with NOT_LEADER. It does the
same for every other error, so only the leader ever makes a consumer reset its offset.

franz-go, kafkajs and librdkafka before 2.1 stay at a follower after NOT_LEADER, for minutes. They
are *released*: the response has no error, and names the leader as the preferred replica.

A learner with `keep_readers` serves its rack at any lag, as long as it receives the log. A consumer
whose position it cannot check yet gets empty responses.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Hashable
from contextlib import suppress
from typing import Final, NamedTuple

from ...replication.errors import NotCaughtUp, ReplicationError
from ...replication.model.cluster_status import NodeStatus
from ..requests.context import Context

LAG_S = 1.0
"""Lag beyond which a follower gets no consumers, and its read barrier fails."""
CONFIRMED_S = 2.0
"""Time for which one read barrier lets a follower serve."""
RECHECK_S: Final = 1.0
"""Interval at which a waiting Fetch checks that its follower may still serve."""
REDIRECTS_MAX: Final = 3
"""Number of times in a row that a consumer is sent away at the same offset."""
KEPT_S = 30.0
"""Time for which the leader then serves it: it cannot reach the follower, or ignores the advice."""
REFRESH_S: Final = 3.0
"""Time for which the leader serves a consumer that may only have to refresh its metadata."""
CUT_OFF_MS = 3_000
"""Time without a leader after which a follower is taken to be cut off; an election takes less."""
CATCH_UP_S: Final = 60.0
"""Time limit of each step of a read barrier on a learner that keeps its readers."""
_PARTITIONS_MAX: Final = 10_000


class RedirectCount(NamedTuple):
    """The last redirects of one connection in one partition."""

    offset: int
    times: int
    kept_until: float
    """Loop time until which the leader serves the partition itself."""


class Position(NamedTuple):
    """The offsets at which a consumer without leader epochs continues in one partition."""

    stream_id: int
    offsets: range
    since: float
    """Loop time at which it arrived, or last moved by other means than reading here."""


class RackConsumer:
    """The state of one connection's follower fetching."""

    def __init__(self) -> None:
        self.reads_here = False
        """Whether it has fetched from this node as from a follower."""
        self.was_released = False
        """Whether the last response sent it back to the leader without an error."""
        self._redirects: dict[str, RedirectCount] = {}
        self._refused: dict[int, None] = {}
        """Hashes of the positions that were refused once; a request may have long topic names."""
        self._positions: dict[str, Position] = {}

    def positioned_at(self, stream: str, stream_id: int, offset: int, now: float) -> float:
        """Return the loop time since which the consumer has read consecutively up to `offset`."""
        last = self._positions.get(stream)
        if last is not None and last.stream_id == stream_id and offset in last.offsets:
            return last.since
        if last is None and len(self._positions) >= _PARTITIONS_MAX:
            del self._positions[next(iter(self._positions))]
        self._positions[stream] = Position(stream_id, range(offset, offset + 1), now)
        return now

    def record_read(self, stream: str, stream_id: int, offset: int, end: int) -> None:
        """Note that a checked position was served, with the records before the offset `end`."""
        if stream in self._positions:
            self._positions[stream] = Position(stream_id, range(offset, end + 1), -math.inf)

    def ignores_refusal(self, position: Hashable) -> bool:
        """Count a refusal; return True for every second one at the same position."""
        key = hash(position)
        if key in self._refused:
            del self._refused[key]
            return True
        if len(self._refused) >= _PARTITIONS_MAX:
            del self._refused[next(iter(self._refused))]
        self._refused[key] = None
        return False

    def redirect(self, stream: str, offset: int, *, retries_soon: bool = False) -> int | None:
        """Count a redirect; return how many preceded it at this offset, or None to serve here."""
        now, last = asyncio.get_running_loop().time(), self._redirects.get(stream)
        if last is not None and now < last.kept_until:
            return None
        times = last.times if last is not None and last.offset == offset else 0
        if last is None and len(self._redirects) >= _PARTITIONS_MAX:
            del self._redirects[next(iter(self._redirects))]
        if times >= REDIRECTS_MAX:
            kept_s = REFRESH_S if retries_soon else KEPT_S
            self._redirects[stream] = RedirectCount(offset, 0, now + kept_s)
            return None
        self._redirects[stream] = RedirectCount(offset, times + 1, -math.inf)
        return times


class FollowerReads:
    """A follower's check that it may serve consumers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._confirmed_at = -math.inf
        """Loop time at which the newest successful read barrier began."""
        self._confirmed_by: str | None = None
        self._catching_up: asyncio.Task[None] | None = None
        """A read barrier that outlasts requests, on a learner that keeps its readers."""

    def leader(self) -> str | None:
        """Return the node to release consumers to; if cut off or removed, the last known leader."""
        status = self._context.live_replica().status
        is_cut_off = status.lag_ms >= CUT_OFF_MS or not status.is_member
        return status.leader_id or (self._confirmed_by if is_cut_off else None)

    def serves_rack(self, rack: str) -> bool:
        """Return whether this node, as a follower, is one for the consumers of `rack`."""
        status = self._context.live_replica().status
        return rack == status.rack and status.is_member and not status.is_drained

    def has_keeping_learner(self, rack: str) -> bool:
        members = self._context.live_replica().status.cluster().nodes
        return any(member.rack == rack and member.keeps_readers for member in members)

    async def confirm(self, *, is_strict: bool) -> None:
        """Wait until this node is known to keep up. Raises NoLeader, NotCaughtUp.

        With `is_strict` it has applied every acknowledged write, at the cost of a round trip.
        """
        now = asyncio.get_running_loop().time()
        if is_strict or now - self._confirmed_at > CONFIRMED_S:
            await self._context.live_replica().reads.barrier(timeout_s=LAG_S)
            self._record_barrier(now)

    def _record_barrier(self, began: float) -> None:
        self._confirmed_at = max(self._confirmed_at, began)
        self._confirmed_by = self._context.live_replica().status.leader_id

    def has_writes_before(self, moment: float) -> bool:
        """Return whether this node is known to have all that was acknowledged by a loop time."""
        return self._confirmed_at >= moment

    @property
    def keeps_readers(self) -> bool:
        return self._context.live_replica().status.keeps_readers_now

    @property
    def is_catching_up(self) -> bool:
        """True while this node keeps its readers, although its last read barrier was late."""
        return self._catching_up is not None and self.keeps_readers

    def record_lag(self) -> None:
        """Note a failed read barrier. A learner that keeps its readers then `is_catching_up`."""
        if self._catching_up is None and self.keeps_readers:
            self._confirmed_by = self._context.live_replica().status.leader_id or self._confirmed_by
            self._catching_up = asyncio.create_task(self._catch_up())

    async def _catch_up(self) -> None:
        began = asyncio.get_running_loop().time()
        try:
            with suppress(ReplicationError):
                replica = self._context.live_replica()
                index = await replica.reads.confirm_leader(timeout_s=CATCH_UP_S)
                while replica.status.applied_index < index:
                    if replica.status.is_fenced:
                        return
                    with suppress(NotCaughtUp):
                        await replica.reads.wait_applied(index, timeout_s=CATCH_UP_S)
                self._record_barrier(began)
        finally:
            self._catching_up = None

    def close(self) -> None:
        if self._catching_up is not None:
            self._catching_up.cancel()


def can_serve(node: NodeStatus, rack: str) -> bool:
    """Return whether the leader may send the consumers of `rack` to `node`."""
    is_current = node.behind_ms is not None and node.behind_ms <= LAG_S * 1000
    is_healthy = node.connected and not node.drained and not node.damaged_places
    is_kept = bool(node.keeps_readers and node.is_receiving)
    return node.rack == rack and node.http is not None and is_healthy and (is_current or is_kept)
