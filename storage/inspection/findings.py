"""The findings of an inspection of a stopped node's files."""

from __future__ import annotations

from dataclasses import dataclass

from ..errors import CorruptBatch, Damaged


@dataclass(frozen=True, slots=True)
class Finding:
    """A location in a file that differs from what a clean shutdown leaves."""

    path: str
    position: int
    """The byte position in the file at which the problem begins."""
    reason: str
    is_damage: bool = True
    """True if known-durable bytes are bad or gone; False for a crash's harmless remains."""
    offset: int | None = None
    """The offset of the record expected at `position`, if the file belongs to a stream."""
    index: int | None = None
    """The Raft index of the entry expected at `position`, if the file belongs to the WAL."""

    @classmethod
    def from_error(
        cls, error: Damaged | CorruptBatch, path: str, *, index: int | None = None
    ) -> Finding:
        return cls(path, error.position, error.reason, index=index)

    @property
    def place(self) -> str:
        """The position in words, with the offset or Raft index if there is one."""
        words = f"byte {self.position}"
        if self.offset is not None:
            words += f", offset {self.offset}"
        if self.index is not None:
            words += f", entry {self.index}"
        return words
