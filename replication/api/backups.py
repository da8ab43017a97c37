"""The source of a backup: this node's checkpoint at one Raft index, and the segments it names.

Nothing is pinned for a backup. Reading a segment that has since been removed returns None: the
backup then restarts with a newer checkpoint and keeps the segments it already has. A finished
backup is recorded in the stream `_backups`, so that every node can report the age of the newest
one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from functools import partial

from ...storage.filesystem import File, FileSystem
from ...storage.folder import checkpoint
from ...storage.segments.names import SegmentName
from ..errors import NotReady
from ..model.types import Receipt
from ..streams.snapshots.source import DamagedRead, Outdated
from .batch_reads import REPAIR_S, BatchReads
from .writes import Writes

BACKUPS = "_backups"
PIECE_BYTES = 1 << 20
_RECHECK_S = 0.02


class Backups(BatchReads):
    def __init__(self, writes: Writes, files: FileSystem) -> None:
        super().__init__()
        self._writes = writes
        self._disk = files

    async def checkpoint(self, *, timeout_s: float) -> AsyncGenerator[bytes, None]:
        """Return the pieces of a checkpoint that covers everything applied here so far.

        Raises NotReady if none can be written in time.
        """
        await self._covered(self._machine.applied_index, timeout_s)
        file = await self.run(self._opened)
        return self._pieces(file)

    async def _covered(self, index: int, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while (persistence := self._engine.background.persistence).covered_index < index:
                    persistence.renew()
                    await asyncio.sleep(_RECHECK_S)
        except TimeoutError:
            raise NotReady("timed out writing a checkpoint") from None

    def _opened(self) -> File:
        return self._disk.open(checkpoint.path_in(self._engine.recovered.folder.path))

    async def _pieces(self, file: File) -> AsyncGenerator[bytes, None]:
        position = 0
        try:
            while data := await self.run(partial(file.read_at, position, PIECE_BYTES)):
                yield data
                position += len(data)
        finally:
            file.close()

    async def segment(
        self, stream_id: int, name: SegmentName, position: int, length: int
    ) -> bytes | None:
        """Return verified bytes of a stream's segment; None if this node does not have it.

        Damage is repaired first. Raises NotReady if that takes too long.
        """
        deadline = asyncio.get_running_loop().time() + REPAIR_S
        segments = self._engine.background.snapshots.segments
        while True:
            found = await self.run(partial(segments.read, stream_id, name, position, length))
            if not isinstance(found, DamagedRead):
                return None if isinstance(found, Outdated) else found
            if not await self._repaired(stream_id, found.damage, deadline):
                raise NotReady(
                    f"the segment is damaged on this node: {found.damage}", reason="damaged"
                )

    async def note(self, text: bytes, *, timeout_s: float) -> Receipt:
        """Append `text` to the stream `_backups`; on the leader."""
        return await self._writes.note(BACKUPS, text, timeout_s=timeout_s)
