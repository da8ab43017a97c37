"""The leases of a consumer on all partitions of a topic.

The first partition's lease decides between such consumers, and alone is renewed by a long poll.
Its holder ends the leases that a predecessor has left in the other partitions. Those leases fence
the predecessor's commits, and keep consumers of single partitions away.

On a plain stream it is an ordinary lease, with an ordinary holder's name. That name cannot change
when the stream gets partitions, so only the other leases show that its holder covers the topic.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from ...common.partitions import FIRST_SUFFIX
from ..aio.concurrency import cancel_tasks, for_each, run_together
from ..api.groups import GroupCalls
from ..api.topic import Topic
from ..errors import CuteError, LeaseLost
from ..host.uptime import earliest_expiry, uptime_s
from ..models.groups import GroupPosition, Lease, TxCommit
from .held_lease import POLL_S, TTL_MS, HeldLease, Standby, holder_in

TTL_MS_PER_PARTITION = 120
"""Growth of the other leases' lifetime, which limits their renewals to about 25 a second."""
_MARK = "+all"
"""End of the holder's name, by which a successor knows that it may end a lease."""
PARTIAL_POLLS = 8
"""Number of polls after which a standby refuses to wait for the holder of one partition. Commands
and consumers that have just ended hold it for less.
"""
GROWING_POLLS = 80
"""The same if the holder may have begun on a plain stream. By then it has found the other
partitions, or its lease has expired.
"""


class TopicStandby(Standby):
    """The `Standby` of a program that has passed only a name, and so waits for no partial holder.

    That holder is no predecessor, but a consumer for one partition, and may run for ever.
    """

    def __init__(self, log: GroupCalls, topic: Topic, is_stopped: Callable[[], bool]) -> None:
        super().__init__(topic.group, is_stopped)
        self._log = log
        self._topic = topic
        self._polled: tuple[str, str] | None = None
        """Partition and holder of the last lease that was found."""
        self._polls = 0
        self._covers_topic = False

    async def note_lease(self, partition: str, holder: str) -> None:
        """Raises PartitionRequired once `holder` has kept only a part of the topic for long."""
        if self._topic.is_plain:
            return
        if self._polled != (partition, holder):
            self._polled = partition, holder
            self._polls = 0
            self._covers_topic = holder.endswith(_MARK)
        may_grow = partition == self._topic.first and not holder.endswith(FIRST_SUFFIX)
        if may_grow and not self._covers_topic:
            self._covers_topic = await self._holds_second_partition(holder)
        self._polls += 1
        if self._polls >= (GROWING_POLLS if may_grow else PARTIAL_POLLS) and not self._covers_topic:
            raise self._topic.refusal(
                f"{holder} holds {partition} for group {self._group}, but not all of them. To wait"
                ' for it, pass partition="all"'
            )

    async def _holds_second_partition(self, holder: str) -> bool:
        second = self._topic.partitions[1]
        try:
            position = await self._log._fetch_position(self._group, second, "local")
        except CuteError:  # the poll of the first partition reports a lasting failure
            return False
        lease = None if position is None else position.lease
        return lease is not None and lease.member.removesuffix(_MARK) == holder


class TopicLease(HeldLease):
    """A `HeldLease` on a topic's first partition, which also keeps leases on the others."""

    def __init__(self, log: GroupCalls, topic: Topic, member: str | None) -> None:
        super().__init__(log, topic.group, topic.name, member)
        self._topic = topic
        self._marked_holder = self._holder + _MARK
        if not topic.is_implied:
            self._holder = self._marked_holder
        self.leases: dict[str, Lease] = {}
        """The leases by partition, as they were granted."""
        self._others_end_at = math.inf
        """Earliest expiry of a lease but the first."""
        self.rivals: dict[str, str] = {}
        """The member that was last found to hold a partition, by partition."""
        self._changing = asyncio.Lock()
        self._renewing: asyncio.Task[None] | None = None
        """The task that renews the other leases."""

    @property
    def remaining_s(self) -> float:
        first, others = self._ends_at, self._others_end_at
        return (first if first < others else others) - uptime_s()  # `min` is slow for each record

    @property
    def missing(self) -> list[str]:
        """The known partitions in which this consumer has no lease."""
        return [name for name in self._topic.partitions if name not in self.leases]

    @property
    def _others(self) -> list[Lease]:
        return [lease for name, lease in self.leases.items() if name != self.partition]

    @property
    def _others_ttl_s(self) -> float:
        return max(TTL_MS, TTL_MS_PER_PARTITION * len(self._topic.partitions)) / 1000

    async def _send(self, partition: str, ttl_ms: int, **options: Any) -> Lease:
        if partition != self.partition:
            return await self._log._request_lease(
                self._group, partition, self._marked_holder, ttl_ms, **options
            )
        return await self._topic.ask_first(partial(super()._send, ttl_ms=ttl_ms, **options))

    async def _fetch_position(self) -> GroupPosition | None:
        return await self._topic.ask_first(
            partial(self._log._fetch_position, self._group, consistency="local")
        )

    async def acquire(self, standby: Standby | None = None) -> Lease:
        lease = await super().acquire(standby)
        self.leases, self._others_end_at = {self.partition: lease}, math.inf
        return lease

    async def acquire_missing(self) -> None:
        """Acquire the missing leases, except those that consumers of single partitions hold."""
        if self.missing:
            async with self._changing:
                await for_each(self.missing, self._acquire_other)

    async def _acquire_other(self, partition: str) -> None:
        # Without the first lease, the other holder may be a successor.
        while (asked_at := uptime_s()) < self._ends_at:
            ttl_s = self._others_ttl_s
            try:
                self.leases[partition] = await self._request_other(partition, ttl_s)
            except CuteError as failure:
                if (holder := holder_in(failure)) is None:
                    raise
            else:
                self._others_end_at = min(self._others_end_at, earliest_expiry(asked_at, ttl_s))
                return
            if not (holder.endswith(_MARK) or self._is_same_member(holder)):
                self.rivals[partition] = holder
                return
            await self._end_lease_of(holder, partition)

    def begin_at(self, offsets: dict[str, int]) -> None:
        """Give the leases the first offsets that the group has committed under them."""
        for partition, offset in offsets.items():
            self.leases[partition] = replace(self.leases[partition], offset=offset)

    def commits_of(self, offsets: dict[str, int]) -> list[TxCommit]:
        """Return the commits of offsets by partition, each under its lease."""
        leases = self.leases
        return [
            TxCommit(self._group, name, offset, leases[name], leases[name].stream_id)
            for name, offset in offsets.items()
        ]

    async def wait_for_partition(self, partition: str, standby: Standby) -> None:
        """Wait as a standby until no other member holds `partition`. Raises as `acquire` does."""
        single = HeldLease(self._log, self._group, partition, self._name)
        single.on_gap = self.on_gap
        await single.acquire(standby)
        await single.release(TTL_MS / 1000)

    async def _request_other(self, partition: str, ttl_s: float) -> Lease:
        return await self._request(partition, math.ceil(ttl_s * 1000))

    async def keep_renewing(self, lease: Lease) -> NoReturn:
        await run_together([super().keep_renewing(lease), self._renew_others_until_release()])
        raise AssertionError("renewals end only by failing")

    async def _renew_others_until_release(self) -> None:
        renewing = self._renewing = asyncio.create_task(self._keep_renewing_others())
        try:
            await asyncio.wait({renewing})
        finally:
            await cancel_tasks(renewing)
        if not renewing.cancelled():
            renewing.result()

    async def _keep_renewing_others(self) -> NoReturn:
        # The program may not ask for records for long, and standbys look for these leases.
        must_acquire = self._topic.is_plain
        await self._topic.has_grown.wait()
        while True:
            await asyncio.sleep(POLL_S)
            try:
                if must_acquire:
                    await self.acquire_missing()
                    must_acquire = False
                if self._others_end_at - uptime_s() <= self._others_ttl_s * 2 / 3:
                    await self._renew_others()
            except CuteError as failure:
                if not failure.retryable:
                    raise
                self._warn_of_failed_renewal(failure)

    async def _renew_others(self) -> None:
        ttl_s = self._others_ttl_s

        async def renew(lease: Lease) -> None:
            await self._check_renewed(lease, await self._request_other(lease.stream, ttl_s))

        async with self._changing:
            asked_at = uptime_s()
            await for_each(self._others, renew)
            self._others_end_at = earliest_expiry(asked_at, ttl_s)
        self._renewed.set()

    async def release_others(self, timeout: float) -> None:
        """Stop renewing all leases but the first, and release them."""

        async def release(partition: str) -> None:
            with suppress(LeaseLost):  # a successor has it
                await self._release_in(partition, timeout)

        if self._renewing is not None:
            await cancel_tasks(self._renewing)
        await for_each(self._topic.partitions[1:], release)
