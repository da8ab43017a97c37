"""A follower's links to the leader: when they are opened, and which one an append takes."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from aiohttp import web
from yarl import URL

from cute_logger.common.tls.protocol import connect
from cute_logger.replication.transport.resolver import Resolver

from ...requests.admission.certificates import tls_context_for
from ...requests.admission.thresholds import TINY_BYTES
from ...requests.context import Context
from ..flows import producer_of_batch
from ..own_writes import OwnWrites
from ..request import Request
from .link import Link
from .messages import RelayedAppend

RETRY_S: Final = 1.0
"""Pause after a link could not be opened; it doubles with each further failure."""
RETRY_S_MAX: Final = 60.0


@dataclass(slots=True)
class _Leader:
    url: str
    term: int
    links: dict[bool, Link] = field(default_factory=dict)
    """The newest link for tiny appends (True), and for the others, which would delay them."""
    producers: dict[tuple[str, int], tuple[RelayedAppend, Link]] = field(default_factory=dict)
    """The latest append in flight and its link, by stream and producer."""
    pause_s: float = 0.0
    """The current pause between attempts to open a link; 0 unless the last one has failed."""
    retry_at: float = -math.inf

    def pause(self) -> None:
        """Forward by HTTP for a while, because a link could not be opened."""
        self.pause_s = min(2 * self.pause_s or RETRY_S, RETRY_S_MAX)
        self.retry_at = asyncio.get_running_loop().time() + self.pause_s


class Links:
    """The relay of a follower."""

    def __init__(self, resolver: Resolver, own_writes: OwnWrites) -> None:
        self._resolver = resolver
        self._own_writes = own_writes
        self._leader = _Leader("", 0)
        self._tasks: list[asyncio.Task[None]] = []

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def is_available(self, context: Context, url: str, term: int) -> bool:
        """Return whether to relay appends to the leader at `url`.

        Appends wait for a link that is being opened, unless the previous attempt has failed.
        """
        leader = self._leader
        if leader.term != term or leader.url != url:
            leader = self._leader = _Leader(url, term)
        is_retry_due = leader.pause_s and asyncio.get_running_loop().time() >= leader.retry_at
        if is_retry_due and self._link(context, is_tiny=True).was_accepted:
            leader.pause_s = 0.0
        return not leader.pause_s

    async def send(self, request: Request, append: RelayedAppend) -> web.Response | None:
        """Relay an append, like `Link.send`. It does not overtake its producer's earlier ones."""
        is_tiny = len(append.batch) <= TINY_BYTES
        if (producer := producer_of_batch(append.batch)) is None:
            return await self._link(request.context, is_tiny).send(request, append)
        latest, key = self._leader.producers, (append.stream, producer)
        _, link = latest.get(key, (None, None))
        if link is None or link.is_retired:
            link = self._link(request.context, is_tiny)
        entry = latest[key] = append, link
        try:
            return await link.send(request, append)
        finally:
            if latest.get(key) is entry:
                del latest[key]

    def _link(self, context: Context, is_tiny: bool) -> Link:
        """Return a link that takes appends; it may still be opening."""
        leader = self._leader
        link = leader.links.get(is_tiny)
        if link is None or link.is_retired:
            link = Link(context, self._own_writes, leader.term, leader.pause)
            leader.links[is_tiny] = link
            task = asyncio.create_task(link.run(partial(self._connect, context, leader.url)))
            self._tasks.append(task)
            task.add_done_callback(self._tasks.remove)
        return link

    async def _connect(self, context: Context, base_url: str, link: Link) -> None:
        """Connect to the first of the leader's addresses that accepts. Raises OSError."""
        url, tls = URL(base_url), tls_context_for(base_url, context.certificates)
        host = url.raw_host or ""
        addresses = await self._resolver.resolve(host, None)
        for address in addresses:
            try:
                await connect(lambda: link, (address, url.port or 0), tls, host.rstrip("."))
            except OSError:
                if address == addresses[-1]:
                    raise
            else:
                return
