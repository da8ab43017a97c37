"""LMDB uses the machine's page size, which is 16 KiB on Apple's and some other ARM machines."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest

from cute_logger.storage.indexes import lmdb_file

PAGE_BYTES = 16384


def meta_page(last_page: int) -> bytes:
    head = bytes(16) + struct.pack("<IIQQI", 0xBEEFC0DE, 1, 0, 1 << 26, PAGE_BYTES)
    return (head.ljust(136, b"\0") + struct.pack("<Q", last_page)).ljust(PAGE_BYTES, b"\0")


def test_a_file_with_large_pages_is_whole_or_torn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lmdb_file, "_PAGE_BYTES", PAGE_BYTES)
    path = tmp_path / "data.mdb"
    path.write_bytes(meta_page(1) + meta_page(2) + bytes(PAGE_BYTES))
    assert lmdb_file.why_torn(str(path)) is None
    path.write_bytes(meta_page(1) + meta_page(2))
    reason = f"file is truncated: {2 * PAGE_BYTES} of {3 * PAGE_BYTES} bytes"
    assert lmdb_file.why_torn(str(path)) == reason
