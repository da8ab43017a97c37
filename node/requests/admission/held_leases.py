"""Connection-bound leases, which expire shortly after their holder disconnects."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from cute_logger.common.leases import AWAY_S
from cute_logger.replication.errors import ReplicationError
from cute_logger.replication.replica import Replica

from ..problems import Problem

_TIMEOUT_S: Final = 5.0

Lease: TypeAlias = tuple[str, str, str]
"""Group, stream, and the member that holds or asks for the lease."""


class _Requests:
    """One member's requests for one lease."""

    def __init__(self) -> None:
        self.begun = 0
        self.running = 0


class HeldLeases:
    """The leader's tracker of lease requests, which expires a disconnected holder's lease.

    This includes forwarded requests, which are cancelled when their client disconnects.
    """

    def __init__(self, live_replica: Callable[[], Replica]) -> None:
        self._live_replica = live_replica
        self._requests: WeakValueDictionary[Lease, _Requests] = WeakValueDictionary()
        """The requests for each lease, kept while one runs or its grace period lasts."""
        self._ending: set[asyncio.Task[None]] = set()

    @contextlib.contextmanager
    def track_request(self, lease: Lease, *, is_gone: Callable[[], bool]) -> Iterator[None]:
        """Track a request for `lease` for the duration of the block.

        If the block is cancelled and `is_gone()` reports a disconnected client, the lease expires
        after `AWAY_S`, unless the client requests it again.
        """
        requests = self._requests.setdefault(lease, _Requests())
        requests.begun += 1
        requests.running += 1
        number = requests.begun
        try:
            yield
        except asyncio.CancelledError:
            if is_gone():
                ending = asyncio.create_task(self._expire_lease(lease, requests, number))
                self._ending.add(ending)
                ending.add_done_callback(self._ending.discard)
            raise
        finally:
            requests.running -= 1

    async def _expire_lease(self, lease: Lease, requests: _Requests, number: int) -> None:
        """After `AWAY_S`, expire the lease unless its holder has sent a request after `number`.

        An earlier request that still runs may be the holder's newest, if a proxy has delayed the
        abandoned one. The time then counts from its end.
        """
        is_connected = True
        while is_connected:
            is_connected = requests.running > 0
            await asyncio.sleep(AWAY_S)
            if requests.begun != number:
                return
        group, stream, member = lease
        with contextlib.suppress(ReplicationError, Problem):  # then it expires normally
            groups = self._live_replica().groups
            held = groups.position(group, stream).lease
            if held is not None and held.member == member:
                await groups.acquire_lease(group, stream, member, 1, timeout_s=_TIMEOUT_S)
