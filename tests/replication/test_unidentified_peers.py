"""A node's handling of peers that are not identified yet, and of invalid addresses."""

from __future__ import annotations

import asyncio
import struct

import pytest

from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    PROTOCOL,
    Hello,
    Message,
    SnapshotData,
    encode_frame,
)
from cute_logger.replication.runtime.descriptors import descriptor_shares
from cute_logger.replication.transport.links import BUFFER_BYTES_MIN, Inbound
from cute_logger.replication.transport.peers import Peers
from support.received import receive
from support.replicas import free_ports
from support.waiting import until

pytestmark = pytest.mark.slow


class Inbox:
    def __init__(self) -> None:
        self.received: list[Message] = []

    def receive(self, peer: str, message: Message) -> None:
        self.received.append(message)

    def on_introduced(self, peer: str, hello: Hello) -> None: ...
    def on_connected(self, peer: str) -> None: ...
    def on_disconnected(self, peer: str) -> None: ...
    def on_still_receiving(self, peer: str) -> None: ...


class Transport(asyncio.Transport):
    is_open = True

    def abort(self) -> None:
        self.is_open = False


def peers_of(*others: Member, node: str = "a", port: int = 1) -> Peers:
    peers = Peers(node, ("127.0.0.1", port), ("127.0.0.1", port), None)
    me = Member(node, "127.0.0.1", port)
    peers.set_members(Members(node, f"disk of {node}", Config.of([me, *others])))
    return peers


async def test_unidentified_peer_has_a_small_frame_limit() -> None:
    """Only an identified node's frame size is trusted: there may be many
    unidentified peers at once."""
    link, transport = Inbound(peers_of(Member("b", "127.0.0.1", 1))), Transport()
    link.connection_made(transport)
    receive(link, struct.pack("<IQ", 1 << 20, 0))
    assert not transport.is_open
    link.connection_lost(None)


async def test_identified_node_may_send_large_messages() -> None:
    """The size limit for unidentified peers admits a long `Hello`, and ends after it."""
    peers, inbox = peers_of(Member("b", "127.0.0.1", 1)), Inbox()
    peers.set_inbox(inbox)
    link, transport = Inbound(peers), Transport()
    link.connection_made(transport)
    url = f"http://{'long' * 60}.example:8101"
    raft = "b" * 60 + ".example", 9101
    hello = Hello(PROTOCOL, "b", "c" * 32, url, "beef", raft, 7, "a", NEWEST_LEVEL)
    messages = [SnapshotData(n, bytes(size)) for n, size in enumerate((0, 70_000, 3 << 20, 9, 90))]
    sent = b"".join(part for message in (hello, *messages) for part in encode_frame(message))
    for start in range(0, len(sent), 50_000):
        receive(link, sent[start : start + 50_000])
    assert transport.is_open
    assert peers.inbound == {"b": link}
    assert inbox.received == messages
    assert len(link.get_buffer(-1)) == BUFFER_BYTES_MIN
    link.connection_lost(None)


@pytest.mark.real
@pytest.mark.parametrize("host", ["a" * 64, "a\0b", ".."])
async def test_invalid_address_is_dialled_again_when_it_changes(host: str) -> None:
    """A member that moved to an invalid address is reached once it announces a valid one."""
    ports = free_ports(2)
    peers = peers_of(Member("b", host, 1), port=ports[0])
    other = peers_of(Member("a", "127.0.0.1", ports[0]), node="b", port=ports[1])
    await peers.start(Inbox())
    await other.start(Inbox())
    try:
        await until(lambda: "b" in peers.outbound, "the member to be found")
    finally:
        await peers.close()
        await other.close()


async def test_oldest_unidentified_connection_is_evicted_first() -> None:
    """Idle unidentified connections must not keep a node from connecting."""
    peers = peers_of(Member("b", "127.0.0.1", 1))
    transports = [Transport() for _ in range(descriptor_shares().strangers + 1)]
    links = [Inbound(peers) for _ in transports]
    for link, transport in zip(links, transports, strict=True):
        link.connection_made(transport)
    assert [transport.is_open for transport in transports] == [
        False,
        *[True] * descriptor_shares().strangers,
    ]
    for link in links:
        link.connection_lost(None)
    assert not peers.strangers
