"""The leases of a consumer on all partitions of a topic.

The first partition's lease decides between such consumers, and alone is renewed by a long poll.
Its holder ends the leases that a predecessor has left in the other partitions. Those leases fence
the predecessor's commits, and keep consumers of single partitions away.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import NoReturn

from ..api.groups import GroupCalls
from ..api.topic import Topic
from ..concurrency import cancel_tasks, for_each, run_together
from ..errors import CuteError, LeaseLost
from ..models.groups import Lease
from ..uptime import earliest_expiry, uptime_s
from .held_lease import POLL_S, TTL_MS, HeldLease, Standby, holder_in

TTL_MS_PER_PARTITION = 120
"""Growth of the other leases' lifetime, which limits their renewals to about 25 a second."""
_MARK = "+all"
"""End of the holder's name, by which a successor knows that it may end a lease."""


class TopicLease(HeldLease):
    """A `HeldLease` on a topic's first partition, which also keeps leases on the others."""

    def __init__(self, log: GroupCalls, topic: Topic, member: str | None) -> None:
        super().__init__(log, topic.group, topic.name, member)
        self._topic = topic
        self._holder += _MARK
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
        return min(self._ends_at, self._others_end_at) - uptime_s()

    @property
    def missing(self) -> list[str]:
        """The known partitions in which this consumer has no lease."""
        return [name for name in self._topic.partitions if name not in self.leases]

    @property
    def _others(self) -> list[Lease]:
        return [lease for name, lease in self.leases.items() if name != self._stream]

    @property
    def _others_ttl_s(self) -> float:
        return max(TTL_MS, TTL_MS_PER_PARTITION * len(self._topic.partitions)) / 1000

    async def acquire(self, standby: Standby | None = None) -> Lease:
        lease = await super().acquire(standby)
        self.leases, self._others_end_at = {self._stream: lease}, math.inf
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

    async def wait_for_partition(self, partition: str, standby: Standby) -> None:
        """Wait as a standby until no other member holds `partition`. Raises as `acquire` does."""
        single = HeldLease(self._log, self._group, partition, self._name)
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
        while True:
            await asyncio.sleep(POLL_S)
            if self._others_end_at - uptime_s() > self._others_ttl_s * 2 / 3:
                continue
            try:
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
