"""Any frame decodes to a known message or raises BadFrame."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import xxhash

from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    BadFrame,
    Message,
    Refusal,
    SnapshotRead,
    decode_message,
    encode_frame,
)
from cute_logger.storage.wal.wal import Entry

pytestmark = pytest.mark.quick_core


def decoded(body: bytes) -> Message:
    return decode_message(memoryview(body), xxhash.xxh3_64_intdigest(body))


def pack(*fields: Any) -> bytes:
    return msgspec.msgpack.encode(fields)


@pytest.mark.parametrize(
    "message",
    [
        Refusal("who are you?", is_stranger=True),
        AppendEntries(3, 9, 6, 7, 2, [Entry(b"a", 8, 3), Entry(b"", 9, 3)]),
        SnapshotRead(1, 2**63 - 1, None, 0, 5, 6),
    ],
)
def test_peer_messages_round_trip(message: Message) -> None:
    assert decoded(encode_frame(message)[1]) == message


def test_a_text_that_is_not_utf_8_is_a_bad_frame() -> None:
    with pytest.raises(BadFrame):
        decoded(b"\x93\x0d\xa1\xff\xc3")


@pytest.mark.parametrize(
    "body",
    [
        pack(11, 1, 2, None, 0, -1, 6),
        pack(11, 1, 2, None, 0, 5, -6),
        pack(11, 1, 2, None, 2**63, 5, 6),
        pack(1, -1, 9, 6, 7, 2, []),
        pack(1, 3, 9, 6, 7, 2, [[b"a", -8, 3]]),
        pack(1, 3, 9, 6, 7, 2, [[b"a", 8, 2**64 - 1]]),
        pack(0, 2, "b", None, None, "beef", ["127.0.0.1", 65_536], 0, "a"),
    ],
)
def test_out_of_range_number_is_a_bad_frame(body: bytes) -> None:
    with pytest.raises(BadFrame):
        decoded(body)


def test_message_may_lack_its_last_field_or_have_a_further_one() -> None:
    """A release can therefore add a field at the end, and run beside its predecessor."""
    reply = AppendReply(3, 9, 7, success=True)
    fields = list(msgspec.to_builtins(reply))
    assert decoded(msgspec.msgpack.encode(fields[:-1])) == reply
    assert decoded(msgspec.msgpack.encode([*fields, "later"])) == reply
