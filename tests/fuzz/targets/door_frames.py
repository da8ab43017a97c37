"""Fuzz the framed protocol and its request headers: `common.frames`, `node.frames`."""

from __future__ import annotations

import contextlib

from cute_logger.client.protocol.frames import split_frames
from cute_logger.common.frames import (
    APPEND,
    FRAME,
    AppendHead,
    FollowHead,
    FollowLogHead,
    Frame,
    MalformedFrame,
)
from cute_logger.node.frames.append_call import _decode_append
from cute_logger.node.frames.codec import FrameReader, parse_credit
from cute_logger.node.frames.connection import _parse_head
from cute_logger.node.requests.problems import Problem
from fuzz.choices import Choices, edited, packed, type_of

_HEAD = type_of(AppendHead)
_SIZE_MAX = 4096


def target(data: bytes) -> None:
    """Check that frames are parsed alike however the bytes are split.

    An invalid request must raise a `Problem` that can be sent to the client.
    """
    choices = Choices(data)
    sent = b"".join(_frame(choices) for _ in range(choices.below(4)))
    if choices.below(4) == 3:
        sent = edited(sent, choices)
    sent += choices.take(choices.below(12))
    whole = _read([sent])
    assert _read(_pieces(sent, choices)) == whole
    frames, is_broken = whole
    if not is_broken:
        assert split_frames(sent)[0] == frames
    for frame in frames:
        _offer_rows(frame)
    _skip(sent, choices)


def _frame(choices: Choices) -> bytes:
    head = packed(choices, _HEAD)
    head_size = len(head) if choices.below(8) else choices.below(1 << 16)
    payload = head_size.to_bytes(2, "little") + head + choices.binary(16)
    size = 5 + len(payload) if choices.below(8) else choices.number() % 2**32
    kind = APPEND if choices.below(4) else choices.below(256)
    return FRAME.pack(size, choices.below(1 << 32), kind) + payload


def _pieces(sent: bytes, choices: Choices) -> list[bytes]:
    pieces, at = [], 0
    while at < len(sent):
        size = 1 + choices.below(64)
        pieces.append(sent[at : at + size])
        at += size
    return pieces


def _read(pieces: list[bytes]) -> tuple[list[Frame], bool]:
    """Return the frames, and whether invalid data followed them."""
    reader, frames, fed = FrameReader(_SIZE_MAX), list[Frame](), 0
    for piece in pieces:
        reader.feed(piece)
        fed += len(piece)
        try:
            while (frame := reader.next()) is not None:
                frames.append(frame)
        except MalformedFrame:
            return frames, True
        assert reader.held_bytes == fed - sum(FRAME.size + len(each.payload) for each in frames)
    return frames, False


def _offer_rows(frame: Frame) -> None:
    try:
        sent, head = _decode_append(frame.payload)
    except Problem as problem:
        _check_refused(problem)
    else:
        assert sent.stream
        assert 0 < head.timeout_ms <= 60_000
    for kind in FollowHead, FollowLogHead:
        try:
            assert _parse_head(frame.payload, kind).credit > 0
        except Problem as problem:
            _check_refused(problem)
    with contextlib.suppress(MalformedFrame):
        assert frame.payload == parse_credit(frame.payload).to_bytes(4, "little")


def _check_refused(problem: Problem) -> None:
    assert problem.code == "forbidden" or problem.facts["field"]


def _skip(sent: bytes, choices: Choices) -> None:
    """Check that `FrameReader.skip` discards a partly received frame, and keeps the next one."""
    payload = choices.binary(200)
    passed = FRAME.pack(5 + len(payload), 77, APPEND) + payload
    reader = FrameReader(_SIZE_MAX)
    there = passed[: choices.below(len(passed))]
    reader.feed(there)
    assert reader.next() is None
    rest, skipped = passed[len(there) :], reader.skip()
    assert skipped == ((77, len(rest)) if len(there) >= FRAME.size else None)
    for piece in _pieces((b"" if skipped else rest) + FRAME.pack(5, 78, APPEND), choices):
        reader.feed(piece)
    last = reader.next()
    if len(there) < FRAME.size:
        assert last == Frame(77, APPEND, payload)
        last = reader.next()
    assert last == Frame(78, APPEND, b"")
