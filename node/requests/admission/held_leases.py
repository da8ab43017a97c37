"""Leases whose holders stay connected, and that end soon after the connection does."""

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
"""Grace period for a holder that lost only its connection, and comes back through any node."""
_TIMEOUT_S: Final = 5.0

Lease: TypeAlias = tuple[str, str, str]
"""Group, stream, and the member that holds or asks for the lease."""


class _Asked:
    """One request for a lease."""


class HeldLeases:
    """The held leases on the leader. A forwarded request ends with its client too."""

    def __init__(self, live_replica: Callable[[], Replica]) -> None:
        self._live_replica = live_replica
        self._newest: WeakValueDictionary[Lease, _Asked] = WeakValueDictionary()
        """The newest request for each lease, while it is in flight or may still end the lease."""
        self._ending: set[asyncio.Task[None]] = set()

    @contextlib.contextmanager
    def asked(self, lease: Lease, *, is_gone: Callable[[], bool]) -> Iterator[None]:
        """Track a request for `lease`.

        If it is cancelled because the client `is_gone`, the lease ends soon, unless the client asks
        again.
        """
        request = self._newest[lease] = _Asked()
        try:
            yield
        except asyncio.CancelledError:
            if is_gone():
                ending = asyncio.create_task(self._end(lease, request))
                self._ending.add(ending)
                ending.add_done_callback(self._ending.discard)
            raise

    async def _end(self, lease: Lease, request: _Asked) -> None:
        """Let the lease expire unless its holder is back; it can renew if nobody took over."""
        await asyncio.sleep(AWAY_S)
        if self._newest.get(lease) is not request:
            return
        group, stream, member = lease
        with contextlib.suppress(ReplicationError, Problem):  # then it expires normally
            groups = self._live_replica().groups
            held = groups.position(group, stream).lease
            if held is not None and held.member == member:
                await groups.acquire_lease(group, stream, member, 1, timeout_s=_TIMEOUT_S)
