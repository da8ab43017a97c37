"""Leases whose holders stay connected: they end soon after the connection, not by their time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from ....replication.errors import ReplicationError
from ....replication.replica import Replica
from ..problems import Problem

AWAY_S: Final = 0.5
"""Who lost no more than the connection is back before: at another node, or through one."""
_TIMEOUT_S: Final = 5.0

Lease: TypeAlias = tuple[str, str, str]
"""Group, stream, and the member that has it, or asks for it."""


class _Asked:
    """One request for a lease."""


class HeldLeases:
    """Those of the leader's clients. What other nodes pass on ends with its client, too."""

    def __init__(self, live_replica: Callable[[], Replica]) -> None:
        self._live_replica = live_replica
        self._newest: WeakValueDictionary[Lease, _Asked] = WeakValueDictionary()
        """The last request for each lease, as long as it is under way, or its lease may end."""
        self._ending: set[asyncio.Task[None]] = set()

    @contextlib.contextmanager
    def asked(self, lease: Lease, *, is_gone: Callable[[], bool]) -> Iterator[None]:
        """While a request for `lease` is answered: end it soon if this is cancelled because the
        client `is_gone`, and does not ask again.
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
        """Have it expire, unless its holder came back: that goes on if nobody asked for it."""
        await asyncio.sleep(AWAY_S)
        if self._newest.get(lease) is not request:
            return
        group, stream, member = lease
        with contextlib.suppress(ReplicationError, Problem):  # then it ends by its time
            groups = self._live_replica().groups
            held = groups.position(group, stream).lease
            if held is not None and held.member == member:
                await groups.acquire_lease(group, stream, member, 1, timeout_s=_TIMEOUT_S)
