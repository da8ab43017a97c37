"""Connections between simulated nodes, as `peers.Peers` makes them.

Every node dials every other member that it knows, sends only on the connection it dialled, and
rejects non-members. A connection delivers in order. It breaks when a process at either end dies, on
a reset, or when a cut outlasts TCP's timeout; messages in flight are then lost, or still arrive
until that sender's next connection is up. A cut in one direction holds that direction's messages
back. Every message is encoded and decoded: nothing is shared by reference.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from random import Random
from typing import NamedTuple, Protocol

from cute_logger.replication.raft import fence
from cute_logger.replication.raft.members import Members
from cute_logger.replication.raft.messages import (
    FRAME_HEAD,
    PROTOCOL,
    AppendEntries,
    Hello,
    Message,
    Refusal,
    RepairData,
    decode_message,
    encode_frame,
)
from cute_logger.replication.transport.admission import admission_refusal
from cute_logger.replication.transport.links import DIAL_TIMEOUT_S, SILENT_LINK_MS, Inbox
from cute_logger.replication.transport.peers import REDIAL_S, REFUSED_REDIAL_S

from .scheduler import Scheduler, Step, Trace

SILENT_LINK_S = SILENT_LINK_MS / 1000
LATE_SHARE = 0.005
"""The share of messages that take up to `LATE_S` longer."""
LATE_S = 0.2
RETRANSMIT_S = 0.2
"""The time after which TCP first sends a lost packet again; it doubles with each further loss."""
PART_S = 0.1
"""The interval at which the parts of a message arrive over a narrow link."""


class BadLink(NamedTuple):
    """A lasting fault of the messages from one node to another."""

    delay_s: float = 0.0
    loss_share: float = 0.0
    is_blocked: bool = False
    """True if a firewall drops this node's connections to the other, but not the other's to it."""
    bytes_per_s: float = math.inf


class Endpoint(Protocol):
    """The interface that the simulated network needs from a node."""

    id: str
    life: int
    """The number of processes started on this machine."""
    level: int
    """The newest feature level that its build knows."""

    @property
    def inbox(self) -> Inbox | None:
        """The receiver of messages; None while no process runs."""

    @property
    def members(self) -> Members:
        """The members as the running process knows them."""

    def enter(self, step: Step) -> None: ...
    def before_receive(self, disk_id: str, message: Message, sent_at: float) -> None:
        """Observe a message that the node with the disk `disk_id` sent at `sent_at`."""


class Connection:
    def __init__(self, source: Endpoint, target: Endpoint) -> None:
        self.source = source
        self.target = target
        self.source_life = source.life
        self.source_disk_id = source.members.disk_id
        self.target_life = target.life
        self.is_open = True
        self.is_refused = False
        self.arrives_at = 0.0
        self.idle_at = 0.0
        """The time at which a narrow link will have carried all messages."""
        self.sending = f"{source.id}→{target.id}"
        self.taking = f"{target.id}←{source.id}"
        self.in_flight: deque[tuple[bytes, bytes, float]] = deque()
        """The head and body of each frame, and the time at which it was sent."""


class Network:
    """All connections and cuts between the simulated nodes.

    Each ordered pair of nodes has at most one outbound connection, which delivers in order.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        trace: Trace,
        rng: Random,
        *,
        delay_s: float,
        delay_s_min: float,
    ) -> None:
        self._scheduler = scheduler
        self._trace = trace
        self._rng = rng
        self._delay_s = delay_s
        self._delay_s_min = delay_s_min
        self.far: set[str] = set()
        """The nodes at a second site."""
        self.line_s = 0.0
        """The extra one-way delay of messages between the two sites, in seconds."""
        self.claimed: set[tuple[str, int]] = set()
        """The (node, life) of each process that got a `Hello` from a node with data."""
        self.late_share = LATE_SHARE
        self._bad_links: dict[tuple[str, str], BadLink] = {}
        self._nodes: dict[str, Endpoint] = {}
        self._outbound: dict[tuple[str, str], Connection] = {}
        self._inbound: dict[tuple[str, str], Connection] = {}
        self._cut_until: dict[tuple[str, str], float] = {}
        self._guests: set[tuple[str, str]] = set()
        """(host, guest) pairs in which the host talks to the guest although that is not a member.
        """

    def add(self, node: Endpoint) -> None:
        self._nodes[node.id] = node

    def dial_all(self, source: Endpoint) -> None:
        """Dial all members, for a process that has just started."""
        self._guests = {pair for pair in self._guests if pair[0] != source.id}
        for peer in self._peers_to_dial(source):
            self._dial_after(source, source.life, peer, 0.0)

    def follow(self, source: Endpoint) -> None:
        """Dial new members and disconnect from former ones, after a change of members."""
        self._guests = {pair for pair in self._guests if pair[0] != source.id}
        wanted = self._peers_to_dial(source)
        for peer in self._nodes:
            outbound = self._outbound.get((source.id, peer))
            inbound = self._inbound.get((source.id, peer))
            if peer in wanted and outbound is None:
                self._dial_after(source, source.life, peer, 0.0)
            elif peer not in wanted:
                for connection in (outbound, inbound):
                    if connection is not None:
                        self._scheduler.after(self._delay(), partial(self._break, connection))

    def _peers_to_dial(self, source: Endpoint) -> list[str]:
        members = {member.id for member in source.members.newest.members}
        guests = {guest for host, guest in self._guests if host == source.id}
        return sorted((members | guests) - {source.id})

    def emit(self, source: Endpoint, peer: str, message: Message) -> None:
        """Send a message to `peer`, or drop it if there is no connection."""
        connection = self._outbound.get((source.id, peer))
        if connection is not None and connection.source_life == source.life:
            self._send(connection, message)

    def on_process_death(self, node: Endpoint, *, silently: bool) -> None:
        """Break a dead node's connections; if `silently`, peers notice only after a timeout."""
        for (source, target), connection in list(self._outbound.items()):
            if source == node.id:
                self._close(connection, loses=silently)
            elif target == node.id:
                delay_s = SILENT_LINK_S if silently else self._delay()
                self._scheduler.after(delay_s, partial(self._break, connection))
        for pair in [pair for pair in self._inbound if pair[0] == node.id]:
            del self._inbound[pair]

    def cut(self, source: str, target: str, duration_s: float) -> None:
        """Hold back messages from `source` to `target`; a long cut also disconnects them."""
        until = self._scheduler.now + duration_s
        pair = (source, target)
        self._cut_until[pair] = max(self._cut_until.get(pair, 0.0), until)
        if duration_s > SILENT_LINK_S:
            for between in (pair, (target, source)):
                connection = self._outbound.get(between)
                if connection is not None:
                    self._scheduler.after(SILENT_LINK_S, partial(self._break, connection))

    def reset(self, source: str, target: str) -> None:
        connection = self._outbound.get((source, target))
        if connection is not None:
            self._break(connection)

    def reconnect(self, source: Endpoint) -> None:
        for connection in self._outbound.values():
            if connection.source is source:
                self._scheduler.after(0.0, partial(self._time_out, connection))

    def impair(self, source: str, target: str, link: BadLink) -> None:
        """Degrade the messages from `source` to `target` until `heal` is called."""
        self._bad_links[source, target] = link

    def reset_cuts(self) -> None:
        """Break the connections of all cuts: after `heal` they would still deliver late."""
        for source, target in self._cut_until:
            if self._is_cut(source, target):
                self.reset(source, target)
                self.reset(target, source)

    def heal(self) -> None:
        self._cut_until.clear()
        self._bad_links.clear()

    def _is_blocked(self, source: str, target: str) -> bool:
        link = self._bad_links.get((source, target))
        return link is not None and link.is_blocked

    def _is_cut(self, source: str, target: str) -> bool:
        return self._cut_until.get((source, target), 0.0) > self._scheduler.now

    def _delay(self) -> float:
        random = self._rng.random
        delay_s = self._delay_s_min - math.log(1.0 - random()) * self._delay_s
        if random() < self.late_share:
            delay_s += random() * LATE_S
        return delay_s

    def _delay_on(self, connection: Connection) -> float:
        crosses = (connection.source.id in self.far) != (connection.target.id in self.far)
        delay_s = self._delay() + crosses * self.line_s
        link = self._bad_links.get((connection.source.id, connection.target.id))
        if link is None:
            return delay_s
        lost_s = 0.0
        while link.is_blocked or self._rng.random() < link.loss_share:
            lost_s += lost_s + RETRANSMIT_S
            if lost_s > SILENT_LINK_S:
                self._scheduler.after(SILENT_LINK_S, partial(self._time_out, connection))
                break
        return delay_s + link.delay_s + lost_s

    def _time_out(self, connection: Connection) -> None:
        connection.in_flight.clear()
        self._break(connection)

    def _dial_after(self, source: Endpoint, life: int, peer: str, delay_s: float) -> None:
        self._scheduler.after(delay_s + 2 * self._delay(), partial(self._dial, source, life, peer))

    def _dial(self, source: Endpoint, life: int, peer: str) -> None:
        if source.life != life or source.inbox is None or (source.id, peer) in self._outbound:
            return
        if peer not in self._peers_to_dial(source):
            return
        target = self._nodes[peer]
        is_cut = self._is_cut(source.id, peer) or self._is_cut(peer, source.id)
        is_cut |= self._is_blocked(source.id, peer)
        if is_cut or target.inbox is None:
            wait_s = self._rng.uniform(*REDIAL_S) + (DIAL_TIMEOUT_S if is_cut else 0.0)
            self._dial_after(source, life, peer, wait_s)
            return
        connection = Connection(source, target)
        self._outbound[source.id, peer] = connection
        self._trace.add(f"{source.id}→{peer} connected")
        members, address = source.members, (source.id, 0)
        identity = (members.disk_id, address, members.index, peer)
        hello = Hello(
            PROTOCOL,
            source.id,
            members.cluster_id,
            None,
            *identity,
            source.level,
            None,
            members.may_bootstrap,
            opening=members.marks.opening,
        )
        self._send(connection, hello)
        source.enter(partial(source.inbox.on_connected, peer))

    def _close(self, connection: Connection, *, loses: bool) -> None:
        connection.is_open = False
        if loses:
            connection.in_flight.clear()
        self._outbound.pop((connection.source.id, connection.target.id), None)

    def _break(self, connection: Connection) -> None:
        """Break a connection; its dialler notices, and dials again."""
        source, peer = connection.source, connection.target.id
        if not connection.is_open:
            return
        self._close(connection, loses=self._rng.random() < 0.5)
        self._trace.add(f"{source.id}→{peer} broken")
        if source.inbox is not None and source.life == connection.source_life:
            source.enter(partial(source.inbox.on_disconnected, peer))
            pause_s = REFUSED_REDIAL_S if connection.is_refused else REDIAL_S
            self._dial_after(source, source.life, peer, self._rng.uniform(*pause_s))

    def _deliver_refusal(self, connection: Connection, refusal: Refusal) -> None:
        """Deliver a refused handshake to the connecting node, and break the connection.

        If the refusal fences that node, its inbound connections are broken too.
        """
        source, peer, succession = connection.source, connection.target.id, refusal.succession
        is_heard = connection.is_open and not self._is_cut(peer, source.id)
        if (
            is_heard
            and succession is not None
            and fence.apply_succession(source.members, peer, succession)
        ):
            self._trace.add(f"{source.id} is fenced by {peer}")
            for (target, _), inbound in self._inbound.items():
                if target == source.id:
                    self._scheduler.after(self._delay(), partial(self._break, inbound))
        if is_heard and refusal.lost_mark is not None and source.inbox is not None:
            source.enter(partial(source.inbox.on_mark_lost, peer, refusal.lost_mark))
        self._break(connection)

    def _send(self, connection: Connection, message: Message) -> None:
        frame = encode_frame(message)
        connection.in_flight.append((*frame, self._scheduler.now))
        self._trace.add_digest(connection.sending, frame[0], partial(_summarize, message))
        arrives_at = self._transmit(connection, sum(map(len, frame))) + self._delay_on(connection)
        connection.arrives_at = max(arrives_at, connection.arrives_at + 1e-6)
        self._scheduler.at(connection.arrives_at, partial(self._arrive, connection))

    def _transmit(self, connection: Connection, size: int) -> float:
        """Return the time at which the last of `size` bytes leaves, behind earlier messages."""
        link = self._bad_links.get((connection.source.id, connection.target.id))
        if link is None:
            return self._scheduler.now
        began_at, taken_s = max(self._scheduler.now, connection.idle_at), size / link.bytes_per_s
        for part in range(1, int(taken_s / PART_S) + 1):
            self._scheduler.at(began_at + part * PART_S, partial(self._arrive_in_part, connection))
        connection.idle_at = began_at + taken_s
        return connection.idle_at

    def _arrive_in_part(self, connection: Connection) -> None:
        source, target = connection.source.id, connection.target
        is_current = self._inbound.get((target.id, source)) is connection and connection.in_flight
        if is_current and target.inbox is not None and not self._is_cut(source, target.id):
            target.enter(partial(target.inbox.on_still_receiving, source))

    def _arrive(self, connection: Connection) -> None:
        source, target = connection.source, connection.target
        if not connection.in_flight:
            return
        if self._is_cut(source.id, target.id):
            until = self._cut_until[source.id, target.id]
            self._scheduler.at(until + 1e-6, partial(self._arrive, connection))
            return
        head, body, sent_at = connection.in_flight.popleft()
        if target.inbox is None or target.life != connection.target_life:
            if target.inbox is not None:
                self._break(connection)
            return
        target.enter(partial(self._deliver, connection, head, body, sent_at))

    def _deliver(self, connection: Connection, head: bytes, body: bytes, sent_at: float) -> None:
        source, target = connection.source.id, connection.target
        inbox = target.inbox
        assert inbox is not None
        _, digest = FRAME_HEAD.unpack(head)
        message = decode_message(memoryview(body), digest)
        if isinstance(message, Hello):
            if message.members_index:
                self.claimed.add((target.id, target.life))
            members = target.members
            refusal = admission_refusal(message, members) or members.marks.refusal_of(message)
            if refusal is not None:
                connection.is_refused = True
                refused = partial(self._deliver_refusal, connection, refusal)
                self._scheduler.after(self._delay_on(connection), refused)
                return
            old = self._inbound.get((target.id, source))
            self._inbound[target.id, source] = connection
            if old is not None:
                self._scheduler.after(self._delay(), partial(self._break, old))
            if source not in self._peers_to_dial(target):
                self._guests.add((target.id, source))
            if (target.id, source) not in self._outbound:
                self._dial_after(target, target.life, source, 0.0)
            inbox.on_introduced(source, message)
        elif self._inbound.get((target.id, source)) is connection:
            if self._rng.random() < 0.02:
                inbox.on_still_receiving(source)
            self._trace.add_digest(connection.taking, head, partial(_summarize, message))
            target.before_receive(connection.source_disk_id, message, sent_at)
            inbox.receive(source, message)


def _summarize(message: Message) -> str:
    """Return a message in a few words, for the trace."""
    if isinstance(message, AppendEntries):
        entries = message.entries
        count = f"{len(entries)} entries" if isinstance(entries, list) else "entries"
        return (
            f"AppendEntries t{message.term} #{message.sequence} c{message.commit_index} "
            f"after {message.prev_index}/{message.prev_term}: {count}"
        )
    if isinstance(message, RepairData) and message.data is not None:
        return f"RepairData #{message.request}: {len(message.data)} bytes"
    return repr(message)
