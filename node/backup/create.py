"""Backing up a running cluster: one node's state at one Raft index, and its segments.

Retention and compaction keep running, so a segment may vanish while it is copied. The backup then
copies the other segments and retries with a newer state, most of which it already has. A backup
after an interrupted one reuses its files in the same way.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from cute_logger.client import NoLeader, Refused
from cute_logger.client.api.backups import BackupCalls
from cute_logger.client.api.base import DEFAULT_TIMEOUT_S
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import restore
from cute_logger.replication.streams.inspection.survey import extents
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.names import SegmentName

from .catalog import UNUSED_S, Backup, BadBackup, Piece, load, names_in, save, write_named
from .chain import Chain, Link
from .location import BackupLocation
from .progress import Progress

PIECE_BYTES = 16 << 20
"""Maximum bytes of a segment in one file."""
REQUEST_BYTES = 1 << 20
COPIERS = 6
"""Concurrent copies: while some wait for a file to be durable, others fetch."""
BYTES_PER_S = 112 << 20
"""Rate limit of the copy, since the cluster has other work."""
PACE_SLACK_S = 0.05
"""Longest delay that the rate limiter compensates for, since timers fire late."""
SMALL_BYTES = 1 << 20
"""Size below which a piece is sent again together with what follows, once that is as large. A
segment that grows slowly would otherwise become thousands of files."""
ATTEMPTS = 20
LEADERLESS_S = DEFAULT_TIMEOUT_S
"""Time without a leader after which a backup gives up, as other commands do."""
LOOK_S = 1.0
"""Interval between leader checks while waiting for the checkpoint."""


class SegmentGone(Exception):
    """The segment was removed, or replaced by compaction."""


@dataclass(frozen=True, slots=True)
class Taken:
    name: str
    backup: Backup
    sent_bytes: int
    """Bytes sent; the rest was there already."""


async def take(calls: BackupCalls, location: BackupLocation, progress: Progress) -> Taken:
    """Take a backup. Raises BadBackup, and what the client and the location raise."""
    copy = _Copy(calls, location, progress)
    for _ in range(ATTEMPTS):
        try:
            return await copy.attempt()
        except SegmentGone:
            continue
    raise BadBackup("segments were removed faster than they could be copied; try again")


class _Copy:
    """One backup run: copies a checkpoint and its segments from a node to the location.

    Owns the rate limit and the count of bytes sent, across attempts. Pieces contain only complete,
    checked batches. The manifest is written last, and is removed again if a file that it needs has
    vanished.
    """

    def __init__(self, calls: BackupCalls, location: BackupLocation, progress: Progress) -> None:
        self._calls = calls
        self._location = location
        self._progress = progress
        self._sent_bytes = 0
        self._next_at = 0.0

    async def attempt(self) -> Taken:
        began_ms = time.time_ns() // 1_000_000
        state = await self._checkpoint()
        machine = StateMachine(BatchCache(0), 0)
        logs = restore(checkpoint.parse(state, "the node's checkpoint"), machine)
        cluster_id = machine.cluster_id
        assert cluster_id is not None, "nobody acknowledges anything before it has one"
        usable = await asyncio.to_thread(_usable, self._location, cluster_id)
        pieces, gone = list[str](), list[Piece]()
        rests = deque[Piece]()
        for wanted in _segments(logs):
            kept, rest = _plan(usable, wanted)
            pieces += kept
            rests += [rest] if rest.start < rest.end else []
        self._progress.begin(self._sent_bytes + sum(rest.end - rest.start for rest in rests))
        await all_of(self._copy(cluster_id, rests, pieces, gone) for _ in range(COPIERS))
        if gone:
            raise SegmentGone
        label = f"{cluster_id}/checkpoints/{machine.applied_index:020d}"
        backup = Backup(
            1,
            cluster_id,
            machine.applied_index,
            max([began_ms, *(stream.last_timestamp or 0 for stream in machine.streams.values())]),
            await asyncio.to_thread(write_named, self._location, label, state),
            sorted(pieces),
            {name: extent.records for name, extent in extents(machine).items()},
            len(state) + sum(size for log in logs.values() for _, size in log.segments),
        )
        name = await asyncio.to_thread(_save, self._location, backup)
        return Taken(name, backup, self._sent_bytes + len(state))

    async def _checkpoint(self) -> bytes:
        """Return a node's checkpoint. Raises NoLeader after `LEADERLESS_S` without a leader."""
        # The call's own limit is minutes, since a large checkpoint takes them to write.
        asking = asyncio.create_task(self._calls.checkpoint())
        watching = asyncio.create_task(self._watch_leader())
        try:
            await asyncio.wait({asking, watching}, return_when=asyncio.FIRST_COMPLETED)
            return asking.result() if asking.done() else watching.result()
        finally:
            asking.cancel()
            watching.cancel()
            await asyncio.gather(asking, watching, return_exceptions=True)

    async def _watch_leader(self) -> NoReturn:
        led_at = time.monotonic()
        while time.monotonic() - led_at < LEADERLESS_S:
            await asyncio.sleep(LOOK_S)
            if (await self._calls.cluster()).leader is not None:
                led_at = time.monotonic()
        raise NoLeader(
            "no leader, and a backup needs one: run `cute doctor` to find the cause."
            " To save a node's data meanwhile, stop that node and copy its data folder"
        )

    async def _copy(
        self, cluster_id: str, rests: deque[Piece], names: list[str], gone: list[Piece]
    ) -> None:
        """Copy from `rests` until it is empty; add files to `names`, lost segments to `gone`."""
        while rests:
            rest = rests.popleft()
            try:
                names += await self._copy_rest(cluster_id, rest)
            except SegmentGone:
                gone.append(rest)

    async def _copy_rest(self, cluster_id: str, rest: Piece) -> list[str]:
        names = []
        batches = Chain(Link(None, None) if rest.start else Link(rest.segment.base_offset, None))
        while rest.start < rest.end:
            data = await self._fetch(rest)
            name, size = await asyncio.to_thread(self._keep, cluster_id, rest, data, batches)
            names.append(name)
            rest = rest._replace(start=rest.start + size)
        return names

    async def _fetch(self, rest: Piece) -> bytes:
        """Return the next bytes of a segment, as many as one file takes."""
        size, parts = min(rest.end - rest.start, PIECE_BYTES), list[bytes]()
        for at in range(rest.start, rest.start + size, REQUEST_BYTES):
            length = min(REQUEST_BYTES, rest.start + size - at)
            await self._pace(length)
            try:
                data = await self._calls.segment(rest.stream, *rest.segment, at, length)
            except Refused as refusal:
                if refusal.code == "not_found":
                    raise SegmentGone from refusal
                raise
            if len(data) != length:
                raise SegmentGone
            parts.append(data)
            self._progress.advance(length)
        return b"".join(parts)

    async def _pace(self, length: int) -> None:
        now = time.monotonic()
        self._next_at = max(self._next_at, now - PACE_SLACK_S) + length / BYTES_PER_S
        await asyncio.sleep(self._next_at - now)

    def _keep(self, cluster_id: str, rest: Piece, data: bytes, batches: Chain) -> tuple[str, int]:
        """Check and write the whole batches in `data`; return the file's name and their size."""
        label = rest.label(cluster_id)
        size = batches.take(data, label)
        piece = rest._replace(end=rest.start + size)
        name = write_named(self._location, piece.label(cluster_id), data[:size])
        self._sent_bytes += size
        return name, size


async def all_of(steps: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the steps concurrently; an error in one cancels the others."""
    tasks = [asyncio.create_task(step) for step in steps]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _segments(logs: Mapping[int, LogState]) -> Iterator[Piece]:
    """Yield all segments that a state names, each as one piece."""
    for stream, log in logs.items():
        for name, (_, size) in zip(log.names(), log.segments, strict=True):
            yield Piece(stream, name, 0, size)


Usable = Mapping[tuple[int, SegmentName, int], tuple[Piece, str]]


def _usable(location: BackupLocation, cluster_id: str) -> Usable:
    """Return the longest stored piece that can be reused at each position, with its file name.

    Only pieces of the newest backup or a recently interrupted one qualify; others may be removed at
    any time.
    """
    newest = set[str]()
    for name in reversed(names_in(location, cluster_id)):
        with suppress(BadBackup):
            newest = set(load(location, name).pieces)
            break
    usable: dict[tuple[int, SegmentName, int], tuple[Piece, str]] = {}
    for name, (size, _, _) in location.files(f"{cluster_id}/segments").items():
        piece = Piece.parse(name)
        if piece is None or size != piece.end - piece.start:
            continue
        if name in newest or time.time() - location.written_ms(name) / 1000 < UNUSED_S / 2:
            known = usable.get(piece[:3])
            if known is None or known[0].end < piece.end:
                usable[piece[:3]] = (piece, name)
    return usable


def _plan(usable: Usable, wanted: Piece) -> tuple[list[str], Piece]:
    """Return the names of a segment's reusable pieces, and the range left to send."""
    kept, start = list[tuple[Piece, str]](), 0
    while (found := usable.get((wanted.stream, wanted.segment, start))) is not None:
        if found[0].end > wanted.end:
            break
        kept.append(found)
        start = found[0].end
    while kept and start < wanted.end:
        last = kept[-1][0]
        if last.end - last.start > min(wanted.end - start, SMALL_BYTES):
            break
        start = last.start
        kept.pop()
    return [name for _, name in kept], wanted._replace(start=start)


def _save(location: BackupLocation, backup: Backup) -> str:
    """Write the manifest; raise SegmentGone if a file that it needs has vanished."""
    name = save(location, backup)
    if not {backup.checkpoint, *backup.pieces} <= location.files(backup.cluster_id).keys():
        location.remove(name)
        raise SegmentGone
    return name
