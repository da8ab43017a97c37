"""A checkpoint of a later level in envelopes, and what this build reads of a later one."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.replication.state.envelope import RELEASED_LEVEL, unwrap, wrap
from cute_logger.replication.state.sections import BadCheckpoint, known_sections, level_in
from cute_logger.storage.folder import checkpoint

META, STREAM, MARKS, NEWER = ([tag, "row"] for tag in (1, 2, 52, 200))


def packed(*rows: list) -> list[bytes]:
    return [msgpack.packb(row) for row in rows]


def seen_by_a_release(sections: list[bytes]) -> tuple[int, list[list]]:
    """Return the level that the last level row gives, and the other rows."""
    rows = [msgpack.unpackb(each) for each in sections]
    return [row[1] for row in rows if row[0] == 9][-1], [row for row in rows if row[0] != 9]


@pytest.mark.parametrize("level", [2, 7, RELEASED_LEVEL])
def test_checkpoint_of_a_released_level_is_unchanged(level: int) -> None:
    sections = packed(META, [9, level], STREAM, MARKS)
    assert [*wrap(sections)] == sections


@pytest.mark.parametrize("level", [9, 10, 1000])
def test_release_sees_only_its_own_sections_and_the_lowest_level_that_has_them(level: int) -> None:
    plain = packed(META, [9, level], STREAM, NEWER)
    assert seen_by_a_release([*wrap(plain)]) == (7, [META, STREAM])
    assert [*map(unwrap, wrap(plain))] == plain

    marked = packed(META, [9, level], NEWER, STREAM, MARKS, MARKS, NEWER)
    assert seen_by_a_release([*wrap(marked)]) == (8, [META, STREAM, MARKS, MARKS])
    opened = [*map(unwrap, wrap(marked))]
    assert seen_by_a_release(opened) == seen_by_a_release(marked)
    assert level_in(opened) == level


def test_known_sections_are_found_at_any_level() -> None:
    sections = packed(META, [9, 1000, "more"], NEWER, STREAM)
    assert (level_in(sections), known_sections(sections)) == (1000, packed(META, STREAM))
    assert level_in(packed(META, STREAM)) == 1
    with pytest.raises(BadCheckpoint, match="cannot decode the feature level"):
        level_in(packed(META, [9, "nine"]))


@given(st.lists(st.binary(max_size=20) | st.binary(max_size=20).map(b"\x93\x09\x07".__add__)))
def test_any_sections_survive_encoding_and_raise_nothing_when_opened(sections: list[bytes]) -> None:
    assert checkpoint.parse(b"".join(checkpoint.encode(sections)), "encoded") == sections
    for section in sections:
        assert unwrap(section) in section
