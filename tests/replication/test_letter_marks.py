"""The marks of dead letters in the replicated state."""

from __future__ import annotations

from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict

from cute_logger.replication.errors import ConditionFailed, StreamReplaced
from cute_logger.replication.model.offset_set import BLOCK_OFFSETS, OffsetSet
from cute_logger.replication.state.commands import (
    CreateStream,
    DeleteStream,
    MarkLetters,
    ResendLetter,
    TrimStream,
)
from cute_logger.replication.state.jobs import letter_marks
from cute_logger.replication.state.jobs.letter_marks import LetterMarks
from support.applied import Applied

pytestmark = pytest.mark.slow

NEAR_EDGES = [block * BLOCK_OFFSETS + step for block in (1, 2, 1 << 40) for step in range(-2, 3)]
OFFSETS = st.sampled_from(NEAR_EDGES)


@given(st.sets(OFFSETS), st.sets(OFFSETS), OFFSETS)
def test_marks_agree_with_sets_after_a_trim_and_a_checkpoint(resent, dismissed, start) -> None:
    marks, loaded = LetterMarks(), LetterMarks()
    marks.mark(resent, is_resent=True)
    marks.mark(dismissed, is_resent=False)
    marks.drop_below(start)
    snapshot = marks.copy()
    marks.mark(NEAR_EDGES, is_resent=True)
    for section in snapshot.sections("dead"):
        loaded.load(section)
    states = dict.fromkeys(dismissed, "dismissed") | dict.fromkeys(resent, "resent")
    states = {offset: state for offset, state in states.items() if offset >= start}
    assert loaded.closed.count_without(OffsetSet()) == len(states)
    for offset in NEAR_EDGES:
        assert loaded.state_of(offset) == states.get(offset, "open")
        assert loaded.closed.first_absent(offset) == next(
            n for n in count(offset) if n not in states
        )


def test_merged_marks_survive_a_checkpoint_of_several_sections(monkeypatch) -> None:
    """A lost mark would let a job be resent twice."""
    monkeypatch.setattr(letter_marks, "_BLOCKS_PER_SECTION", 1)
    marks, other, loaded = LetterMarks(), LetterMarks(), LetterMarks()
    assert len([*marks.sections("dead")]) == 1
    offsets = [block * BLOCK_OFFSETS for block in range(3)]
    marks.mark(offsets[:1], is_resent=True)
    other.mark(offsets[1:2], is_resent=True)
    other.mark(offsets[2:], is_resent=False)
    assert other.changes == 2
    marks.update(other)
    for section in marks.sections("dead"):
        loaded.load(section)
    assert [*map(loaded.state_of, offsets)] == ["resent", "resent", "dismissed"]


def test_resend_in_flight_is_refused_after_a_resend_a_trim_or_a_recreation() -> None:
    apply = Applied()
    apply(CreateStream("dead", {}, 0), CreateStream("s", {}, 0), apply.batch(b"a", stream="dead"))
    job = asdict(apply.batch(b"a"))
    resend = ResendLetter(**job, letter_stream="dead", letter_stream_id=1, if_open=True)
    recreation = (
        DeleteStream("dead", 0),
        CreateStream("dead", {}, 0),
        apply.batch(b"b", stream="dead"),
    )
    for before in [resend], [TrimStream("dead", 1, 0)], recreation:
        assert isinstance(apply(*before, resend)[-1], ConditionFailed)
    assert isinstance(apply(MarkLetters("dead", 1, [0], False, 0)), StreamReplaced)
    assert apply.machine.streams["s"].next_offset == 1
    assert apply.machine.letter_marks == {}


def test_stored_position_of_a_resends_fields_is_fixed() -> None:
    """A new field of `AppendBatch` would shift them, and make stored entries unreadable."""
    assert ResendLetter.__struct_fields__.index("letter_stream") == 12
