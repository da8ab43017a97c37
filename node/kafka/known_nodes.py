"""Making consumers learn of the nodes that replace those they know.

A consumer that only fetches asks for metadata every five minutes. If all nodes are replaced within
that time, it knows no live address once the last old one has gone. In Kafka, removing a replica
raises the leader epoch, so the consumer's next Fetch fails and it asks at once. Here only an
election raises the epoch, so the leader fails one Fetch of each connection instead.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final, NamedTuple

from ..requests.context import Context

_CACHED_S: Final = 0.25


class Members(NamedTuple):
    all: frozenset[str]
    connected: frozenset[str]


class MemberNames:
    """The names of the cluster's members, cached because every Fetch needs them."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._members = Members(frozenset(), frozenset())
        self._expires_at = -math.inf

    def get(self) -> Members:
        now = asyncio.get_running_loop().time()
        if now >= self._expires_at:
            nodes = self._context.live_replica().status.cluster().nodes
            self._members = Members(
                frozenset(node.id for node in nodes),
                frozenset(node.id for node in nodes if node.connected),
            )
            self._expires_at = now + _CACHED_S
        return self._members


class KnownNodes:
    """The members that the consumer on one connection is taken to know."""

    def __init__(self) -> None:
        self._names: frozenset[str] | None = None
        self._has_lost_one = False

    def needs_refresh(self, members: Members) -> bool:
        """Return True once for new members, provided that a known one has been removed."""
        if self._names is None:
            self._names = members.all
        self._has_lost_one |= not self._names <= members.all
        self._names &= members.all
        if not self._has_lost_one or members.connected <= self._names:
            return False
        self._names |= members.connected
        return True
