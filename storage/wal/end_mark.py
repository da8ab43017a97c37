"""The end mark: a record, outside the log, of where the log's durable frames end.

A log that has lost its newest file, or whose last write is corrupt, looks like one that a crash has
interrupted. The mark tells them apart. It is written after each fsync, and before anything in that
flush is acknowledged. The durable end never moves back, so a sound log reaches every mark.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from ..mark_file import MarkFile
from .segment import segment_path

_END = struct.Struct("<QQ")


class LogEnd(NamedTuple):
    """A position in the segment file with the number `sequence`. A later one is greater."""

    sequence: int = 0
    position: int = 0

    def describe_loss(self, found: LogEnd) -> str | None:
        """Return what a log that ends at `found` lacks of this end; None if it lacks nothing."""
        if found >= self:
            return None
        name = segment_path("wal", self.sequence)
        if found.sequence < self.sequence:
            return f"{name} is missing"
        return f"{name} was durable up to byte {self.position}, but ends at byte {found.position}"


class EndMark:
    """The end mark of the log of one disk id. That of an earlier disk id is void."""

    def __init__(self, file: MarkFile, disk_id: str) -> None:
        self._file = file
        self._owner = disk_id.encode()

    def read(self) -> LogEnd:
        """Return the recorded end, or the lowest one if there is none. Blocks."""
        payload = self._file.read()
        if len(payload) < _END.size or payload[_END.size :] != self._owner:
            return LogEnd()
        return LogEnd(*_END.unpack_from(payload))

    def write(self, sequence: int, position: int) -> None:
        """Record an end that is durable. Blocks."""
        self._file.write(_END.pack(sequence, position) + self._owner)
