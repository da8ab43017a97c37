"""Dialling of the voters that a forced recovery has left out of the new cluster.

If their machines are reinstalled, empty nodes whose settings list only each other would bootstrap a
second cluster, at addresses that clients still know. An empty node does not bootstrap while a
cluster dials it (`raft/bootstrap.py`), so each member keeps sending its `Hello` there.

A former voter is no peer. It gets no other message, and its response is ignored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, cast

from ...common.tls.certificates import Certificates
from ...common.tls.protocol import connect
from ..raft.members import Member
from ..raft.messages import encode_frame
from .links import DIAL_TIMEOUT_S, Hub
from .resolver import Resolver

PAUSE_S: Final = 0.2
"""Time between two dials; less than an election timeout, which a starting node waits for."""
HOLD_S: Final = 0.5
"""Time for which a connection stays open, so that the other node can read the `Hello`.

That node counts only new connections, so this is far below `bootstrap.CLAIM_S`.
"""


class FormerVoters:
    """The tasks that dial the former voters, one for each."""

    def __init__(self, peers: Hub, resolver: Resolver, certificates: Certificates | None) -> None:
        self._peers = peers
        self._resolver = resolver
        self._certificates = certificates
        self._dials: dict[Member, asyncio.Task[None]] = {}

    def dial(self, voters: Iterable[Member]) -> None:
        """Dial exactly these nodes from now on."""
        wanted = list(voters)  # the order of a set of structs would differ between simulations
        for voter in list(self._dials):
            if voter not in wanted:
                self._dials.pop(voter).cancel()
        for voter in wanted:
            if voter not in self._dials:
                self._dials[voter] = asyncio.create_task(self._keep_dialling(voter))

    async def close(self) -> None:
        dials = list(self._dials.values())
        self.dial(())
        await asyncio.gather(*dials, return_exceptions=True)

    async def _keep_dialling(self, voter: Member) -> None:
        while True:
            with suppress(OSError):
                for ip in await self._resolver.resolve(voter.host, DIAL_TIMEOUT_S):
                    await self._greet(voter, ip)
            await asyncio.sleep(PAUSE_S)

    async def _greet(self, voter: Member, ip: str) -> None:
        """Send the `Hello` to one address of `voter`, if that accepts a connection."""
        tls = self._certificates.current.to_nodes if self._certificates is not None else None
        greeting = _Greeting(self._peers, voter.id)
        try:
            with suppress(OSError, ValueError):  # ValueError: an invalid address
                async with asyncio.timeout(DIAL_TIMEOUT_S):
                    await connect(lambda: greeting, (ip, voter.port), tls, voter.host)
                await asyncio.sleep(HOLD_S)
        finally:
            greeting.close()


class _Greeting(asyncio.Protocol):
    """A connection that carries only this node's `Hello`."""

    def __init__(self, peers: Hub, node: str) -> None:
        self._peers = peers
        self._node = node
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        if self._peers.identity_error(self._transport, self._node) is None:
            self._transport.write(b"".join(encode_frame(self._peers.hello(self._node))))

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
