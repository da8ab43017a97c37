"""A leaderless node's estimate of whether the other voters have a leader.

Only then is it worth sending a Kafka client to them. Raft's links cannot tell, so this asks the
voters' `/readyz`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Final, Literal, TypeAlias
from urllib.parse import urlsplit

from ...replication.api.status import Status
from ...replication.model.cluster_status import NodeStatus
from ..requests.context import Context
from .addresses import connect

Probed: TypeAlias = Literal["ready", "not_ready", "down", "silent"]

_INTERVAL_S: Final = 1.0
"""Pause before each round of probes, so that an ordinary election causes none."""
_TIMEOUT_S: Final = 2.0


def may_have_leader(others: Sequence[Probed], voters: int, *, is_standing_copy: bool) -> bool:
    """Return whether the other voters may have a leader; `voters` includes this node if it votes.

    Silence means that this node is cut off, or that their hosts are down. A second site serves
    while its link is down, so it needs a voter that is ready.
    """
    return "ready" in others or (not is_standing_copy and others.count("silent") > voters // 2)


class PeerProbes:
    """Probes the voters from the first Kafka request without a leader until there is one."""

    def __init__(self, context: Context) -> None:
        self.may_have_leader = False
        """The result of the last round; False while this node has a leader."""
        self.results: dict[str, Probed] = {}
        """The last round's result for each other voter, by node id."""
        self._context = context
        self._task: asyncio.Task[None] | None = None

    @property
    def ready(self) -> bool:
        """Whether another voter is known to have a leader."""
        return "ready" in self.results.values()

    def start_if_leaderless(self) -> None:
        replica = self._context.replica
        if self._task is None and replica is not None and replica.status.leader_id is None:
            self._task = asyncio.get_running_loop().create_task(self._run(replica.status))

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self, status: Status) -> None:
        try:
            await asyncio.sleep(_INTERVAL_S)
            while status.leader_id is None:
                self.may_have_leader = not status.is_member or await self._probe_voters(status)
                await asyncio.sleep(_INTERVAL_S)
        finally:
            self.may_have_leader, self.results, self._task = False, {}, None

    async def _probe_voters(self, status: Status) -> bool:
        voters = [member for member in status.cluster().nodes if member.role == "voter"]
        others = {voter.id: voter for voter in voters if voter.id != self._context.config.id}
        results = await asyncio.gather(*map(self._probe, others.values()))
        self.results = dict(zip(others, results, strict=True))
        return may_have_leader(results, len(voters), is_standing_copy=status.is_standing_copy)

    async def _probe(self, voter: NodeStatus) -> Probed:
        url, fault = voter.http, voter.connection_fault
        if url is None:  # not heard from since this node started
            return "down" if fault is not None and fault.kind == "closed" else "silent"
        parts = urlsplit(url)
        request = f"GET {parts.path}/readyz HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n"
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                reader, writer = await connect(self._context, url)
                with closing(writer):
                    writer.write(request.encode())
                    status_line = await reader.readexactly(len("HTTP/1.0 200"))
        except ConnectionRefusedError:
            return "down"
        except OSError, asyncio.IncompleteReadError:  # OSError includes TimeoutError
            return "silent"
        return "ready" if status_line.endswith(b" 200") else "not_ready"
