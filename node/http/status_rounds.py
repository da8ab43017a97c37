"""Rounds in which concurrent requests for the cluster's status share one computation.

It begins after they have arrived, so no response is stale.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache, partial

from ...common.health.status import ClusterInfo
from ..requests.admission.access import Caller
from ..requests.context import Context
from .status import assess_for, full_status


class _Round:
    """The requests that share a status. The first one to run after `is_due` computes it."""

    def __init__(self, context: Context) -> None:
        self.is_due = asyncio.Event()
        self._context = context
        self._assess: Callable[[Caller], ClusterInfo] | None = None

    def status_for(self, caller: Caller) -> ClusterInfo:
        if self._assess is None:
            self._assess = cache(partial(assess_for, self._context, full_status(self._context)))
        return self._assess(caller)


class StatusRounds:
    """The round that new requests join."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._next: _Round | None = None

    async def status_for(self, caller: Caller) -> ClusterInfo:
        """Return an `assessed_status` that is newer than this call. Raises Problem `not_ready`."""
        if self._next is None:
            self._next = _Round(self._context)
            asyncio.get_running_loop().call_later(0, self._release, self._next)
        joined = self._next
        await joined.is_due.wait()
        return joined.status_for(caller)

    def _release(self, due: _Round) -> None:
        self._next = None
        due.is_due.set()
