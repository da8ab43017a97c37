"""Validation of a stream's batch chain during backup and restore."""

from __future__ import annotations

from typing import NamedTuple

from cute_logger.storage.batches.batch import CHAIN_START
from cute_logger.storage.errors import CorruptBatch, IncompleteBatch
from cute_logger.storage.log.state import Compacted

from .batches import batches_in
from .catalog import BadBackup


class ChainLink(NamedTuple):
    """The offset and digest that the next batch must continue from; None if unknown."""

    next_offset: int | None
    digest: bytes | None


class ChainVerifier:
    """A check that offsets have no gap, and each batch has the digest of the one before."""

    def __init__(self, link: ChainLink) -> None:
        self.link = link

    @classmethod
    def from_offset(cls, base_offset: int) -> ChainVerifier:
        """Return a chain that begins at a stream's oldest segment."""
        return cls(ChainLink(base_offset, None if base_offset else CHAIN_START))

    def check_batches(self, data: bytes, name: str) -> int:
        """Check the next batches, and return the end position of the last complete one.

        Raises BadBackup, using `name` to identify `data`.
        """
        end = 0
        try:
            for batch in batches_in(data):
                self._check_link(ChainLink(batch.base_offset, batch.chain), name)
                self.link = ChainLink(batch.next_offset, batch.digest())
                end += batch.size
        except CorruptBatch as error:
            if not (end and isinstance(error, IncompleteBatch)):
                raise BadBackup(f"{name} is damaged at byte {end}: {error.reason}") from None
        return end

    def skip(self, before: ChainLink, behind: ChainLink, name: str) -> None:
        """Skip bytes that were checked already, which lead from `before` to `behind`."""
        self._check_link(before, name)
        self.link = behind

    def end_segment(self, seam: Compacted | None, name: str) -> None:
        """End a segment; `seam` says what follows one that compaction made."""
        if seam is not None:
            self._check_link(ChainLink(self.link.next_offset, seam.digest), name)
            self.link = self.link._replace(digest=seam.bridge)

    def _check_link(self, found: ChainLink, name: str) -> None:
        for wanted, came in zip(self.link, found, strict=True):
            if None not in (wanted, came) and wanted != came:
                offset = self.link.next_offset
                raise BadBackup(f"{name} does not continue the batch chain at offset {offset}")
