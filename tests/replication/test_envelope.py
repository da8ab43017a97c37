"""A checkpoint of a later level in envelopes, and what this build reads of a later one."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.replication.state.commands import CreateStream, MarkLetters, RegisterProducer
from cute_logger.replication.state.envelope import level_to_show, unwrap, wrap
from cute_logger.replication.state.producers import EXPIRY_STEP
from cute_logger.replication.state.sections import BadCheckpoint, known_sections, level_in
from cute_logger.storage.folder import checkpoint
from support.applied import Applied

META, STREAM, MARKS, NEWER = ([tag, "row"] for tag in (1, 2, 52, 200))


def packed(*rows: list) -> list[bytes]:
    return [msgpack.packb(row) for row in rows]


def seen_by_a_release(sections: list[bytes]) -> tuple[int, list[list]]:
    """Return the level that the last level row gives, and the other rows."""
    rows = [msgpack.unpackb(each) for each in sections]
    return [row[1] for row in rows if row[0] == 9][-1], [row for row in rows if row[0] != 9]


@pytest.mark.parametrize("level", [9, 10, 1000])
def test_release_sees_only_its_own_sections_and_level(level: int) -> None:
    sections = packed(META, [9, level], NEWER, STREAM, MARKS, NEWER)
    assert seen_by_a_release([*wrap(sections, 8)]) == (8, [META, STREAM, MARKS])
    assert [*map(unwrap, wrap(sections, 8))] == sections


def test_level_7_is_shown_only_while_a_restore_by_0_7_0_would_not_differ() -> None:
    applied = Applied()
    for _ in range(EXPIRY_STEP - 1):
        applied(RegisterProducer(None, 1))
    assert level_to_show(applied.machine) == 7
    applied(RegisterProducer(None, 1))
    assert level_to_show(applied.machine) == 8

    applied = Applied()
    applied(CreateStream("dead", {}, 1))
    applied(MarkLetters("dead", applied.machine.streams["dead"].id, [], False, 1))
    assert level_to_show(applied.machine) == 8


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
