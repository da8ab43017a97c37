"""Checks of an LMDB file before it is mapped, and helpers for its back-fill marker file."""

from __future__ import annotations

import mmap
import os
import struct
from typing import Final

from ..filesystem import OS_FILES, inherit_owner

_MAGIC: Final = 0xBEEFC0DE
_PAGE_BYTES: Final = min(mmap.PAGESIZE, 32768)
"""LMDB's page size on this machine; a file with another one is rebuilt."""


def why_torn(path: str) -> str | None:
    """Return why the LMDB file is unsafe to map, or None.

    LMDB trusts its files, so mapping a truncated or foreign one would crash the process.
    """
    descriptor = os.open(path, os.O_RDONLY)
    try:
        head = os.read(descriptor, 2 * _PAGE_BYTES)
        size = os.lseek(descriptor, 0, os.SEEK_END)
    finally:
        os.close(descriptor)
    if not size:
        return None
    metas = (_implied_length(head, 0), _implied_length(head, _PAGE_BYTES))
    lengths = [length for length in metas if length is not None]
    if not lengths:
        return "not an LMDB file"
    return f"file is truncated: {size} of {max(lengths)} bytes" if size < max(lengths) else None


def _implied_length(head: bytes, position: int) -> int | None:
    """Return the file length that the meta page at `position` implies; None if it is invalid."""
    body = head[position + 16 : position + 152]
    if len(body) < 136:
        return None
    magic, _version, _address, _map_size, page_size = struct.unpack_from("<IIQQI", body)
    last_page = struct.unpack_from("<Q", body, 120)[0]
    if magic != _MAGIC or page_size != _PAGE_BYTES:
        return None
    return int((last_page + 1) * page_size)


def write_durably(path: str, content: str) -> None:
    with open(path, "w") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    inherit_owner(path)
    OS_FILES.sync_folder(os.path.dirname(path))
