"""The calls of `cute backup`: a node's checkpoint, segments and Raft log, as stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..models.groups import Lease
from ..protocol import wire
from ..transport.call import Call
from .base import Calls

CHECKPOINT_S = 300.0
"""Extra timeout for a checkpoint request: the node first writes a new checkpoint, which may be a
gigabyte in size.
"""


class BackupCalls(Calls):
    """Backup calls that share the connections and the session of another client."""

    def __init__(self, client: Calls) -> None:
        self._caller = client._caller
        self._timeout = client._timeout

    async def checkpoint(self) -> bytes:
        """Return a checkpoint that covers everything acknowledged before this call."""
        path = wire.path_of("v1", "backup", "checkpoint")
        call = Call("GET", path, {"consistency": "linearizable"}, wait_s=CHECKPOINT_S)
        return await self._caller.call(call, self._attempts(None, CHECKPOINT_S), bytes)

    async def segment(
        self, stream: int, base_offset: int, generation: int, position: int, max_bytes: int
    ) -> bytes:
        """Return up to `max_bytes` of a segment file, starting at byte `position`.

        Raises Refused with code `not_found` if the segment no longer exists.
        """
        query: dict[str, Any] = {"stream": stream, "base_offset": base_offset}
        query |= {"generation": generation, "position": position, "max_bytes": max_bytes}
        call = Call("GET", wire.path_of("v1", "backup", "segment"), query)
        return await self._caller.call(call, self._attempts(None), bytes)

    async def log(self, first: int, *, digest: bool = False, timeout: float) -> bytes:
        """Return committed entries from Raft index `first` on, from a node that is up to date."""
        query: dict[str, Any] = {"first": first, "digest": int(digest)}
        call = Call("GET", wire.path_of("v1", "backup", "log"), query)
        return await self._caller.call(call, self._attempts(timeout), bytes)

    @property
    def node_count(self) -> int:
        """Number of node addresses that this client knows."""
        return len(self._caller.urls)

    def leave_node(self) -> None:
        """Send the next calls to another node."""
        self._caller.leave_node()

    async def reopen(self, lease: Lease, offset: int, opened: Sequence[int]) -> None:
        """Commit `offset` and end the lease, leaving the records at the offsets `opened` as
        unfinished jobs for workers. Raises as `commit_offset` does.
        """
        body = wire.json_body({"offset": offset, "lease": lease.number, "open": opened})
        names = ("groups", lease.group, "streams", lease.stream, "offset")
        call = Call("PUT", wire.path_of("v1", *names), body=body, writes=True, tells_timeout=True)
        await self._caller.call(call, self._attempts(None), lambda _: None)

    async def note(self, *, name: str, url: str, index: int, size: int) -> None:
        """Record in the cluster that a backup was made."""
        facts = {"name": name, "url": url, "index": index, "bytes": size}
        body = wire.json_body(facts)
        call = Call("POST", wire.path_of("v1", "backup"), body=body, writes=True)
        await self._caller.call(call, self._attempts(None), lambda _: None)

    async def note_archive(self, *, url: str, index: int, gap_from: int | None = None) -> None:
        """Record in the cluster that the archive is up to date at Raft index `index` or, with
        `gap_from`, that it lacks the entries from `gap_from` to `index`.
        """
        body = wire.json_body({"url": url, "index": index, "gap_from": gap_from})
        call = Call("POST", wire.path_of("v1", "backup", "archive"), body=body, writes=True)
        await self._caller.call(call, self._attempts(None), lambda _: None)

    async def forget_archive(self) -> None:
        """Make the cluster forget the archiver's reports."""
        call = Call("DELETE", wire.path_of("v1", "backup", "archive"), writes=True)
        await self._caller.call(call, self._attempts(None), lambda _: None)
