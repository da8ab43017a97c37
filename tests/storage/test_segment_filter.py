"""Bloom filters have no false negatives and few false positives, and are used only if intact."""

from __future__ import annotations

from pathlib import Path

import pytest

from cute_logger.storage.indexes.segment_filter import SegmentFilter, load_filter


@pytest.fixture
def kept(tmp_path: Path) -> Path:
    built = SegmentFilter(100, 1100, 1000)
    built.add([b"%d" % number for number in range(1000)])
    built.save(str(tmp_path / "f"), b"me")
    return tmp_path / "f"


def test_filter_has_no_false_negatives_and_few_false_positives(kept: Path) -> None:
    found = load_filter(str(kept), b"me")
    assert found is not None
    assert (found.base_offset, found.end_offset) == (100, 1100)
    assert all(b"%d" % number in found for number in range(1000))
    assert sum(b"x%d" % number in found for number in range(10_000)) < 100


def test_only_an_unmodified_filter_file_is_used(kept: Path) -> None:
    data = kept.read_bytes()
    assert load_filter(str(kept), b"you") is None
    assert load_filter(f"{kept}x", b"me") is None
    for position in range(0, len(data), 97):
        kept.write_bytes(data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :])
        assert load_filter(str(kept), b"me") is None
    for length in (0, 1, 8, 12, 30, len(data) - 1):
        kept.write_bytes(data[:length])
        assert load_filter(str(kept), b"me") is None


def test_an_empty_segment_has_a_filter(tmp_path: Path) -> None:
    SegmentFilter(5, 5, 0).save(str(tmp_path / "f"), b"")
    found = load_filter(str(tmp_path / "f"), b"")
    assert found is not None
    assert b"x" not in found
