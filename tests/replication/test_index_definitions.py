"""Index definitions are replicated: created, altered, dropped and persisted alike on all nodes."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cute_logger.replication.errors import (
    BadSearch,
    InvalidRequest,
    TooManyIndexes,
    UnknownIndex,
    UnknownStream,
)
from cute_logger.replication.state import sections as snapshot
from cute_logger.replication.state.commands import (
    CreateIndex,
    CreateStream,
    DeleteStream,
    DropIndex,
)
from cute_logger.replication.state.index_definitions import INDEXES_MAX, IndexDefinition
from cute_logger.replication.streams.search.cursors import decode_cursor, encode_cursor
from cute_logger.storage.indexes.tree_entries import Hit
from cute_logger.storage.log.log import LogState
from support.applied import Applied


@pytest.fixture
def applied() -> Applied:
    applied = Applied()
    applied(CreateStream("s", {}, 1))
    return applied


def create(name: str, on: str = "key", kind: str = "btree", stream: str = "s") -> CreateIndex:
    return CreateIndex(stream, name, kind, on, 1)


def test_another_definition_is_another_index(applied: Applied) -> None:
    assert applied(create("i")) == (IndexDefinition(1, "btree", "key"), True)
    assert applied(create("i")) == (IndexDefinition(1, "btree", "key"), False)
    assert applied(create("i", "header:h")) == (IndexDefinition(2, "btree", "header:h"), False)
    assert applied(create("i", "header:h", "bloom"))[0].id == 3
    assert applied(DropIndex("s", "i", 1)) is None
    assert applied(create("i"))[0].id == 4


def test_concurrent_create_does_not_replace_an_index_on_another_source(applied: Applied) -> None:
    """Two programs may create it concurrently, so apply decides. Below level 6 it did not check."""
    applied(create("i"))
    other = msgspec.structs.replace(create("i", "header:h"), replaces=False)
    refusal = applied(other)
    assert isinstance(refusal, InvalidRequest)
    assert "is on key, not header:h" in refusal.detail
    assert applied(msgspec.structs.replace(create("i"), replaces=False))[0].id == 1
    applied.machine.set_feature_level(5)
    assert applied(other)[0].on == "header:h"


def test_invalid_index_definition_is_refused(applied: Applied) -> None:
    assert isinstance(applied(create("i", stream="t")), UnknownStream)
    assert isinstance(applied(DropIndex("t", "i", 1)), UnknownStream)
    assert isinstance(applied(DropIndex("s", "i", 1)), UnknownIndex)
    for number in range(INDEXES_MAX):
        applied(create(f"i{number}"))
    refusal = applied(create("one-more"))
    assert isinstance(refusal, TooManyIndexes)
    assert refusal.facts["field"] == "index"
    assert applied(create("i0", "header:h"))[1] is False


def test_indexes_are_deleted_with_their_stream(applied: Applied) -> None:
    applied(create("i"))
    applied(DeleteStream("s", 1))
    applied(CreateStream("s", {}, 1))
    assert applied.machine.streams["s"].indexes == {}


def test_checkpoint_keeps_index_definitions(applied: Applied) -> None:
    applied(create("i"))
    applied(create("j", "value:/a", "bloom"))
    applied(DropIndex("s", "i", 1))
    sections = snapshot.Snapshot(applied.machine).sections({1: LogState()})
    restored = Applied()
    snapshot.restore(sections, restored.machine)
    assert restored.machine.streams["s"].indexes == {"j": IndexDefinition(2, "bloom", "value:/a")}
    assert restored(create("k"))[0].id == 3


def test_checkpoint_without_indexes_has_the_old_format(applied: Applied) -> None:
    sections = list(snapshot.Snapshot(applied.machine).sections({1: LogState()}))
    decoded = [snapshot.decode_section(section) for section in sections]
    assert not any(isinstance(section, snapshot.IndexRows) for section in decoded)


@pytest.mark.parametrize("position", [7, Hit(b"\5abc\0\0", 2**62)])
def test_cursor_round_trips(position: int | Hit) -> None:
    cursor = decode_cursor(encode_cursor(1, 2, b"digest", 3, position))
    assert (cursor.stream_id, cursor.index_id, cursor.applied_index) == (1, 2, 3)
    assert (cursor.hit or cursor.offset) == position


@settings(max_examples=200)
@given(st.one_of(st.text(max_size=30), st.text("lwEBAcQIAgMHwA", max_size=40)))
def test_invalid_cursor_is_refused(text: str) -> None:
    with pytest.raises(BadSearch):
        decode_cursor(text)
