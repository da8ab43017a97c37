"""A model of `transport/peers.py`, in which the schedule delivers each message.

A node sends on the connection that it dialled, and receives on those that others dialled. The rules
of admission and of the fence are the real ones. `tests/replication/raft/test_explorer_models.py`
runs the same tests on this model and on real sockets.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.raft.fence import apply_succession
from cute_logger.replication.raft.members import Members
from cute_logger.replication.raft.messages import PROTOCOL, Hello, Refusal
from cute_logger.replication.transport.admission import admission_refusal
from cute_logger.replication.transport.links import Inbox
from cute_logger.replication.transport.peers import REFUSED_REDIAL_S


class Connection:
    """One TCP connection. It delivers in order, and its first message is the `Hello`."""

    def __init__(self, source: Links, target: Links, hello: Hello) -> None:
        self.source = source
        self.target = target
        self.hello = hello
        self.queue: deque[Any] = deque([hello])
        self.is_broken = False
        """True if it takes no more messages. The source may not have noticed that yet."""
        self.is_abandoned = False
        """True once the source has noticed, or has ended. Queued messages can still arrive."""
        self.refusal: Refusal | None = None

    def reset(self) -> None:
        """Close the connection at its target, which drops the queued messages."""
        self.is_broken = True
        self.queue.clear()


class Links:
    """The connections of one process."""

    def __init__(self, members: Members, inbox: Inbox) -> None:
        self.id = members.node_id
        self.inbox = inbox
        self.peers: list[str] = []
        """The nodes to dial: the other members, and admitted nodes that are not listed here."""
        self.outbound: dict[str, Connection] = {}
        self.inbound: dict[str, Connection] = {}
        """The admitted connection of each peer."""
        self.admitted: set[str] = set()
        """The peers from which this process has admitted a `Hello`. No other gets messages."""
        self.arriving: list[Connection] = []
        """The connections to this process that may still deliver a message, oldest first."""
        self.redial_at: dict[str, float] = {}
        """The end of the pause after a refusal, by peer."""
        self.set_members(members)

    def set_members(self, members: Members) -> None:
        self.members = members
        listed = [member.id for member in members.newest.members if member.id != self.id]
        for peer in self.peers:
            if peer not in listed:
                self._abort(peer)
        self.peers = listed

    def _abort(self, peer: str) -> None:
        if peer in self.outbound:
            self.outbound[peer].is_broken = True
        if peer in self.inbound:
            self.inbound.pop(peer).reset()

    def set_inbox(self, inbox: Inbox) -> None:
        """Announce the open connections to a new core, as after the install of a snapshot."""
        self.inbox = inbox
        for peer, connection in self.inbound.items():
            inbox.on_introduced(peer, connection.hello)
        for peer in self.outbound:
            inbox.on_connected(peer)

    # ---- sending

    def dial(self, target: Links) -> None:
        members = self.members
        hello = Hello(
            PROTOCOL,
            self.id,
            members.cluster_id,
            http_url=None,
            disk_id=members.disk_id,
            raft=(self.id, 0),
            members_index=members.index,
            target=target.id,
            level=NEWEST_LEVEL,
            may_bootstrap=members.may_bootstrap,
            opening=members.marks.opening,
        )
        connection = Connection(self, target, hello)
        self.outbound[target.id] = connection
        target.arriving.append(connection)
        self.inbox.on_connected(target.id)

    def emit(self, peer: str, message: Any) -> None:
        connection = self.outbound.get(peer)
        if connection is not None and not connection.is_broken and peer in self.admitted:
            connection.queue.append(message)

    def reconnect(self) -> None:
        for connection in self.outbound.values():
            connection.is_broken = True

    def read_refusal(self, peer: str, now: float) -> None:
        """Read why `peer` has refused the connection. That may fence or accuse this node."""
        connection = self.outbound[peer]
        succession = connection.refusal.succession
        if connection.refusal.lost_mark is not None:
            self.inbox.on_mark_lost(peer, connection.refusal.lost_mark)
        connection.refusal = None
        self.redial_at[peer] = now + REFUSED_REDIAL_S[0]
        if succession is not None and apply_succession(self.members, peer, succession):
            for inbound in self.inbound.values():
                inbound.is_broken = True  # what is queued tests that the core ignores it

    def disconnect(self, peer: str, kept: int) -> None:
        """Notice that the connection to `peer` is lost. Its first `kept` messages still arrive."""
        self._abandon(peer, kept)
        self.inbox.on_disconnected(peer)

    def close(self, kept: int) -> None:
        """End the process. The first `kept` messages to each peer still arrive."""
        for peer in list(self.outbound):
            self._abandon(peer, kept)
        for connection in self.arriving:
            connection.reset()

    def _abandon(self, peer: str, kept: int) -> None:
        connection = self.outbound.pop(peer)
        connection.is_broken = True
        connection.is_abandoned = True
        while len(connection.queue) > kept:
            connection.queue.pop()
        target = connection.target
        target.arriving = [each for each in target.arriving if each.queue or not each.is_abandoned]

    # ---- receiving

    def next_from(self, peer: str, *, is_late: bool) -> Connection | None:
        """Return a connection with a message from `peer`: its current one, or an abandoned one."""
        for connection in self.arriving:
            is_match = connection.source.id == peer and connection.is_abandoned == is_late
            if is_match and connection.queue:
                return connection
        return None

    def deliver(self, connection: Connection) -> None:
        message = connection.queue.popleft()
        if message is connection.hello:
            self._admit(connection)
        else:
            self.inbox.receive(connection.source.id, message)

    def _admit(self, connection: Connection) -> None:
        hello = connection.hello
        old = self.inbound.get(hello.node)
        refusal = admission_refusal(hello, self.members)
        if refusal is None and old is not None and old.queue and old.hello.disk_id != hello.disk_id:
            refusal = Refusal("another node with this id is running", is_stranger=False)
        refusal = refusal or self.members.marks.refusal_of(hello)
        if refusal is not None:
            connection.refusal = refusal
            connection.reset()
            return
        if old is not None:
            old.reset()
        self.inbound[hello.node] = connection
        if hello.node not in self.peers:
            self.peers.append(hello.node)
        self.redial_at.pop(hello.node, None)
        has_missed_messages = hello.node in self.outbound and hello.node not in self.admitted
        self.admitted.add(hello.node)
        self.inbox.on_introduced(hello.node, hello)
        if has_missed_messages:
            self.inbox.on_connected(hello.node)
