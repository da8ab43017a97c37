"""A small file for a lower bound, such as how far a log is durable.

    position  size  field
    0         4     CRC-32C of the payload
    4         4     length of the payload
    8               the payload; the rest of a longer, earlier one may follow

The file is overwritten in place, and never synced. An earlier bound is still true, and a torn or
missing file states none. So neither a power loss nor a failed write can make it state too much.
"""

from __future__ import annotations

import logging
import struct
from contextlib import closing

from crc32c import crc32c

from .filesystem import File, FileSystem

_logger = logging.getLogger(__name__)

_HEAD = struct.Struct("<II")
_BYTES_MAX = 256 * 1024


class MarkFile:
    """A file of that kind, which the first write creates. One thread at a time may write."""

    def __init__(self, files: FileSystem, path: str) -> None:
        self._files = files
        self._path = path
        self._file: File | None = None
        self._must_reopen = False
        self._has_failed = False

    def read(self) -> bytes:
        """Return the payload; it is empty if the file is missing, torn or unreadable. Blocks."""
        try:
            with closing(self._files.open(self._path)) as file:
                data = file.read_at(0, _BYTES_MAX)
            crc, size = _HEAD.unpack_from(data)
        except OSError, struct.error:
            return b""
        payload = data[_HEAD.size : _HEAD.size + size]
        return payload if crc32c(payload) == crc else b""

    def write(self, payload: bytes) -> bool:
        """Replace the payload, and return whether that succeeded. Blocks."""
        try:
            if self._file is None or self._must_reopen:
                self._file = self._reopen()
            self._file.write_at(0, [_HEAD.pack(crc32c(payload), len(payload)) + payload])
        except OSError as error:
            if not self._has_failed:
                facts = {"path": self._path, "error": str(error)}
                _logger.warning("cannot record how far the log has got", extra=facts)
            self._has_failed = True
        else:
            self._has_failed = False
        return not self._has_failed

    def _reopen(self) -> File:
        self.close()
        self._must_reopen = False
        return self._files.open(self._path, create=not self._files.exists(self._path))

    def is_deleted(self) -> bool:
        """Return whether another program has removed the open file. Blocks; any thread."""
        return self._file is not None and not self._files.exists(self._path)

    def recreate_at_next_write(self) -> None:
        self._must_reopen = True

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()
