"""Connection-bound leases, which expire shortly after their holder disconnects."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from cute_logger.replication.errors import ReplicationError
from cute_logger.replication.replica import Replica

from ..problems import Problem

AWAY_S: Final = 0.5
"""Time that a disconnected lease holder has to reconnect, through any node."""
_TIMEOUT_S: Final = 5.0

Lease: TypeAlias = tuple[str, str, str]
"""Group, stream, and the member that holds or asks for the lease."""


class _LeaseRequest:
    """A marker object that identifies one lease request."""


class HeldLeases:
    """The leader's tracker of lease requests, which expires a disconnected holder's lease.

    This includes forwarded requests, which are cancelled when their client disconnects.
    """

    def __init__(self, live_replica: Callable[[], Replica]) -> None:
        self._live_replica = live_replica
        self._newest: WeakValueDictionary[Lease, _LeaseRequest] = WeakValueDictionary()
        """The latest request for each lease, kept while it runs or its grace period lasts."""
        self._ending: set[asyncio.Task[None]] = set()

    @contextlib.contextmanager
    def track_request(self, lease: Lease, *, is_gone: Callable[[], bool]) -> Iterator[None]:
        """Track a request for `lease` for the duration of the block.

        If the block is cancelled and `is_gone()` reports a disconnected client, the lease expires
        after `AWAY_S`, unless the client requests it again.
        """
        request = self._newest[lease] = _LeaseRequest()
        try:
            yield
        except asyncio.CancelledError:
            if is_gone():
                ending = asyncio.create_task(self._expire_lease(lease, request))
                self._ending.add(ending)
                ending.add_done_callback(self._ending.discard)
            raise

    async def _expire_lease(self, lease: Lease, request: _LeaseRequest) -> None:
        """After `AWAY_S`, expire the lease unless its holder has sent a newer request."""
        await asyncio.sleep(AWAY_S)
        if self._newest.get(lease) is not request:
            return
        group, stream, member = lease
        with contextlib.suppress(ReplicationError, Problem):  # then it expires normally
            groups = self._live_replica().groups
            held = groups.position(group, stream).lease
            if held is not None and held.member == member:
                await groups.acquire_lease(group, stream, member, 1, timeout_s=_TIMEOUT_S)
