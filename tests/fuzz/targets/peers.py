"""Fuzz the bytes that arrive at the Raft port, in pieces of any size: `replication.transport`."""

from __future__ import annotations

import asyncio
import atexit
from collections.abc import Coroutine
from typing import Any, cast

import msgspec

from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    FRAME_BYTES_MAX,
    FRAME_HEAD,
    PROTOCOL,
    Hello,
    Message,
    Refusal,
    encode_frame,
)
from cute_logger.replication.transport.links import Inbound, Outbound
from cute_logger.replication.transport.peers import Peers
from fuzz.choices import Choices, edited, packed, type_of
from support.received import receive

_MESSAGE = type_of(Message)
_STRANGER_BYTES_MAX = 4096
_HELLO = Hello(PROTOCOL, "b", None, None, "beef", ("127.0.0.1", 1), 3, "a", NEWEST_LEVEL)
_loop = asyncio.new_event_loop()
atexit.register(_loop.close)


def target(data: bytes) -> None:
    choices = Choices(data)
    hears = choices.below(4) < 3
    stream = _stream(choices, Refusal("no", is_stranger=True) if not hears else _HELLO)
    pieces = _pieces(stream, choices)
    heard = _loop.run_until_complete(_hear(pieces) if hears else _answered(pieces))
    again = _loop.run_until_complete(_hear([stream]) if hears else _answered([stream]))
    assert heard == again, "where the network cuts a message makes a difference"


def _stream(choices: Choices, first: Message) -> bytes:
    """Return a sequence of frames, most of them valid."""
    frames = [b"".join(encode_frame(first))] if choices.below(8) < 7 else []
    if frames and choices.below(4) == 3:
        given = msgspec.to_builtins(first)
        given[1 + choices.below(len(given) - 1)] = choices.value(_MESSAGE)
        frames = [_framed(msgspec.msgpack.encode(given))]
    while choices.left and len(frames) < 8:
        match choices.below(4):
            case 0:
                frames.append(choices.binary(80))
            case 1:
                head = FRAME_HEAD.pack(choices.number() & 0xFFFFFFFF, choices.below(1 << 64))
                frames.append(head + choices.binary())
            case _:
                frames.append(_framed(packed(choices, _MESSAGE)))
    stream = b"".join(frames)
    return edited(stream, choices) if choices.below(8) == 7 else stream


def _framed(body: bytes) -> bytes:
    head, _ = encode_frame(cast("Message", msgspec.Raw(body)))
    return head + body


def _pieces(stream: bytes, choices: Choices) -> list[bytes]:
    size = 1 + choices.below(1 << 10)
    return [stream[at : at + size] for at in range(0, len(stream), size)]


class _Transport:
    """A transport whose other end reads everything immediately."""

    def __init__(self) -> None:
        self.is_open = True
        self.sent = b""

    def abort(self) -> None:
        self.is_open = False

    def write(self, data: bytes) -> None:
        self.sent += data

    def get_extra_info(self, name: str) -> None:
        return None

    def get_write_buffer_size(self) -> int:
        return 0


class _Inbox:
    def __init__(self) -> None:
        self.heard: list[Any] = []

    def on_introduced(self, peer: str, hello: Hello) -> None:
        self.heard.append((peer, hello))

    def receive(self, peer: str, message: Message) -> None:
        self.heard.append((peer, message))

    def on_connected(self, peer: str) -> None:
        self.heard.append(peer)

    def on_disconnected(self, peer: str) -> None:
        pass

    def on_still_receiving(self, peer: str) -> None:
        pass

    def on_mark_lost(self, peer: str, mark: object) -> None:
        self.heard.append((peer, mark))


class _Peers(Peers):
    """`Peers` that never opens outbound connections."""

    def _start(self, dial: Coroutine[Any, Any, None]) -> None:
        dial.close()


def _peers() -> tuple[_Peers, _Inbox]:
    peers, inbox = _Peers("a", ("127.0.0.1", 1), ("127.0.0.1", 1), None), _Inbox()
    nodes = (Member(name, "127.0.0.1", 1) for name in "ab")
    peers.set_members(Members("a", "cafe", Config.of(nodes)))
    peers.set_inbox(inbox)
    return peers, inbox


async def _hear(pieces: list[bytes]) -> Any:
    """Feed the pieces to an inbound connection; return what the node received and replied."""
    peers, inbox = _peers()
    link, transport = Inbound(peers), _Transport()
    link.connection_made(cast("asyncio.Transport", transport))
    for piece in pieces:
        if not transport.is_open:
            break
        receive(link, piece)
        kept_max = FRAME_BYTES_MAX if link in peers.inbound.values() else _STRANGER_BYTES_MAX
        if transport.is_open and link._held >= FRAME_HEAD.size:
            assert FRAME_HEAD.unpack_from(link._buffer)[0] <= kept_max
    told = {name: peers.hello(name) for name in peers.addresses}
    result = inbox.heard, transport.is_open, transport.sent, told
    link.connection_lost(None)
    return result


async def _answered(pieces: list[bytes]) -> Any:
    """Feed the pieces to an outbound connection as the reply to its hello; return the outcome."""
    peers, inbox = _peers()
    link, transport = Outbound(peers, "b"), _Transport()
    link.connection_made(cast("asyncio.Transport", transport))
    for piece in pieces:
        if transport.is_open:
            link.data_received(piece)
    result = inbox.heard, transport.is_open, link.was_refused
    link.connection_lost(None)
    return result
