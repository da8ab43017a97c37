"""The marks of dead letters that were resent or dismissed."""

from __future__ import annotations

from ...errors import ConditionFailed, Refused, unknown_stream
from ...model.types import Receipt
from ..commands import MarkLetters, ResendLetter
from ..jobs.letter_marks import LetterMarks
from ..replicated_state import ReplicatedState
from ..stream import Stream
from .appends import append


def resend_letter(
    state: ReplicatedState, command: ResendLetter, index: int, term: int
) -> Receipt | Refused:
    name, offset = command.letter_stream, command.letter_offset
    stream = state.streams.get(name)
    if stream is not None and stream.id != command.letter_stream_id:
        stream = None
    if command.if_open:
        mark = "removed"
        if stream is not None and offset >= stream.log_start_offset:
            mark = state.letter_marks.get(name, LetterMarks()).state_of(offset)
        if mark != "open":
            detail = f"the dead letter at offset {offset} of {name} was {mark}"
            return ConditionFailed(detail, state=mark)
    appended = append(state, command, index, term)
    if stream is not None and not isinstance(appended, Refused):
        _mark_retained(state, stream, [offset], is_resent=True)
    return appended


def mark_letters(
    state: ReplicatedState, command: MarkLetters, index: int, term: int
) -> int | Refused:
    """Mark dead letters, and return the Raft index."""
    stream = state.streams.get(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    if (refusal := stream.id_mismatch_refusal(command.stream_id)) is not None:
        return refusal
    _mark_retained(state, stream, command.offsets, is_resent=command.is_resent)
    return index


def _mark_retained(
    state: ReplicatedState, stream: Stream, offsets: list[int], *, is_resent: bool
) -> None:
    retained = range(stream.log_start_offset, stream.next_offset)
    marks = state.letter_marks.setdefault(stream.name, LetterMarks())
    marks.mark((offset for offset in offsets if offset in retained), is_resent=is_resent)
