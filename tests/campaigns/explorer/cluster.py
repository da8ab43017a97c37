"""A cluster in memory, and the events that can happen to it.

Nothing happens by itself, not even the passing of time. An event is one atomic step of one node.
It contains all of its choices, so a list of events always has the same effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.raft import members as lists
from cute_logger.replication.raft.upstream import MEMBERS
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.wal.wal import Entry

from . import rollbacks
from .checks.exemptions import Exemption
from .checks.records import History, Violation
from .disk import Disk, LogState
from .environment import CLOCK, TIMING
from .links import Links
from .process import Process
from .settling import settle
from .strays import Strays

ALL = 99
"""A number of messages or changes that stands for all of them."""
QUIET_EVENTS_MAX = 5000
INSTANT_S = 1e-4


class Shape(NamedTuple):
    """The properties of a cluster that no event changes. Node ids are the letters from A on."""

    nodes: int = 3
    founders: int = 3
    """The number of nodes that bootstrap the cluster. The others wait to be added."""
    entry_bytes: int = 64
    is_cold: bool = False
    """True if durable entries have to be loaded from the disk."""
    has_subscribers: bool = False
    """True if readers wait on every node, for which a leader sends each commit notice at once."""
    lost_founders: str = ""
    """The nodes that the bootstrap does not wait for. They start only after an election."""

    @property
    def node_ids(self) -> str:
        return "ABCDEFG"[: self.nodes]

    @property
    def founder_ids(self) -> str:
        return self.node_ids[: self.founders]


class Event(NamedTuple):
    node: str
    name: str
    """The method of `Cluster`."""
    arguments: tuple[str | int, ...] = ()
    ticks: bool = True
    """False if the node's tick comes later, as when it reads several messages at once."""


class Node:
    """A machine with its own clock. While it is down, it has no process and no links."""

    def __init__(self, node_id: str, disk: Disk) -> None:
        self.id = node_id
        self.disk = disk
        self.spare_disk: Disk | None = None
        """The data folder that the node had before, which can come back."""
        self.snapshot: Disk | None = None
        """A copy of one of its disks at an earlier moment."""
        self.now = 100.0
        self.process: Process | None = None
        self.links: Links | None = None


EVENTS: dict[str, tuple[Callable[..., bool | None], bool]] = {}
"""Each event's method, and whether its node must be running. A method returns False if the event
cannot happen now, and has then changed nothing."""


def while_running(method):
    EVENTS[method.__name__] = method, True
    return method


def while_down(method):
    EVENTS[method.__name__] = method, False
    return method


class Cluster:
    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.histories = [History("first")]
        """The first cluster, and the one that a forced recovery has made of it."""
        self.counts: Counter[str] = Counter()
        self.strays = Strays()
        self.starts = 0
        self.rolled_back_runs: set[str] = set()
        """The ids of the runs that began on a disk from a snapshot."""
        self.lost_founders = frozenset(shape.lost_founders)
        """The nodes that a bootstrap does not wait for, until one of them has appeared."""
        self.moment = 0
        """A logical clock, by which the checks order sends and reads on all nodes."""
        self.last_delivery: tuple | None = None
        """The kind of message that the last event delivered, if any."""
        self.on_send: Callable[[str, str, object], None] | None = None
        self.nodes = {
            name: Node(name, self._new_disk(name, joins=name not in shape.founder_ids))
            for name in shape.node_ids
        }
        for name in self.nodes:
            self.run(Event(name, "start"))

    def run(self, event: Event) -> bool:
        """Run an event, and return whether it could happen. Raises Violation."""
        node_id, name, arguments, ticks = event
        node = self.nodes[node_id]
        method, needs_process = EVENTS[name]
        if needs_process != (node.process is not None):
            return False
        CLOCK.now = node.now
        self.last_delivery = None
        if method(self, node, *arguments) is False:
            return False
        self.counts[name] += 1
        process = node.process
        if process is not None:
            CLOCK.now = node.now
            process.observer.after_event()
            if ticks and process.needs_tick:
                process.iterate()
        return True

    def do(self, node: Node, name: str, *arguments: str | int) -> bool:
        return self.run(Event(node.id, name, arguments))

    def pending(self) -> list[tuple[str, str, tuple]]:
        """Return the node, name and arguments of each event that needs no fault and no time."""
        events = []
        for name, node in self.nodes.items():
            process = node.process
            if process is None:
                if self._may_start(node):
                    events.append((name, "start", ()))
                continue
            if process.needs_tick:
                events.append((name, "tick", ()))
            if process.wal.in_flight:
                events.append((name, "fsync", ()))
            if process.loads:
                events.append((name, "load", ()))
            if process.snapshot_index is not None and not node.disk.is_rolled_back:
                events.append((name, "install", ()))
            self._add_network_events(node, events)
        return events

    def _add_network_events(self, node: Node, events: list[tuple[str, str, tuple]]) -> None:
        links = node.links
        for connection in links.arriving:
            if connection.queue:
                kind = "deliver_late" if connection.is_abandoned else "deliver"
                events.append((node.id, kind, (connection.source.id,)))
        for peer, connection in links.outbound.items():
            if connection.is_broken:
                kind = "disconnect" if connection.refusal is None else "read_refusal"
                events.append((node.id, kind, (peer,)))
        for peer in links.peers:
            if peer in links.outbound or not self._may_dial(node, peer):
                continue
            events.append((node.id, "dial", (peer,)))

    def running(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.process is not None]

    def leaders(self) -> list[Node]:
        """Return the nodes that believe that they lead."""
        return [node for node in self.running() if node.process.core.is_leader]

    def history_of(self, disk: Disk) -> History:
        return next(history for history in self.histories if disk in history.disks)

    # ---- events of the whole cluster

    @while_running
    def quiesce(self, _: Node) -> None:
        """Run the pending events, but start no node, until none is left."""
        happened = 0
        while events := [event for event in self.pending() if event[1] != "start"]:
            for event in events:
                self.run(Event(*event))
            happened += len(events)
            if happened > QUIET_EVENTS_MAX:
                raise Violation("endless exchange", f"no time passes, but {events} are pending")

    @while_running
    def settle(self, _: Node, absent: str = "") -> None:
        """End all faults, except that the nodes in `absent` stay down."""
        settle(self, absent)

    # ---- time

    @while_running
    def tick(self, node: Node) -> None:
        node.process.needs_tick = True

    @while_running
    def timer(self, node: Node, clocks: str, late_ms: int = 0) -> None:
        """Let time pass until the node's next timer, on its `own` clock, or also on others.

        With `followers`, only the clocks of leaders stand still; with `all`, none does.
        """
        core = node.process.core
        shortest_s = 0.0 if core.is_leader else TIMING.append_period_s
        passed_s = max(core.next_wake() - node.now, shortest_s) + late_ms / 1000 + INSTANT_S
        leaders = self.leaders() if clocks == "followers" else []
        for other in self.nodes.values():
            if other is node or (clocks != "own" and other not in leaders):
                other.now += passed_s
        node.process.needs_tick = True

    # ---- the network

    def _may_dial(self, node: Node, peer: str) -> bool:
        is_paused = node.now < node.links.redial_at.get(peer, 0.0)
        return self.nodes[peer].process is not None and not is_paused

    @while_running
    def dial(self, node: Node, peer: str) -> bool | None:
        links = node.links
        if peer in links.outbound or peer not in links.peers or not self._may_dial(node, peer):
            return False
        return links.dial(self.nodes[peer].links)

    @while_running
    def deliver(self, node: Node, peer: str, *, is_late: bool = False) -> bool | None:
        """Deliver the next message on the current connection from `peer`."""
        connection = node.links.next_from(peer, is_late=is_late)
        if connection is None:
            return False
        if connection.queue[0] is connection.hello:
            node.process.update_leaderless()
        return node.links.deliver(connection)

    @while_running
    def deliver_late(self, node: Node, peer: str) -> bool | None:
        """Deliver a message that `peer` sent before it lost the connection, or crashed."""
        return self.deliver(node, peer, is_late=True)

    @while_running
    def deliver_part(self, node: Node, peer: str) -> bool | None:
        """Deliver the first bytes of the next message from `peer`, as over a narrow link."""
        connection = node.links.inbound.get(peer)
        if connection is None or connection.is_broken or not connection.queue:
            return False
        node.process.core.on_still_receiving(peer)
        return None

    @while_running
    def stray(self, node: Node, peer: str, kind: str, age: int) -> bool | None:
        """Deliver a copy of an earlier message of this `kind`, such as `Vote`, from `peer`."""
        packet = self.strays.find(self.nodes[peer].disk, node.process, kind, age)
        if packet is None:
            return False
        return node.process.receive(peer, packet)

    @while_running
    def disconnect(self, node: Node, peer: str, kept: int = ALL) -> bool | None:
        """Break the connection to `peer`, of whose messages the first `kept` still arrive."""
        if peer not in node.links.outbound:
            return False
        return node.links.disconnect(peer, kept)

    @while_running
    def read_refusal(self, node: Node, peer: str) -> bool | None:
        connection = node.links.outbound.get(peer)
        if connection is None or connection.refusal is None:
            return False
        node.links.read_refusal(peer, node.now)
        if node.process.is_accused:
            self.counts["accused"] += 1
            self.crash(node)
            self._renew_disk(node, rollbacks.copy_of(node.disk))
        return None

    @while_running
    def report(self, node: Node) -> None:
        node.process.send_reports()

    # ---- the disk

    @while_running
    def fsync(self, node: Node) -> bool | None:
        if not node.process.wal.in_flight:
            return False
        return node.process.end_flush()

    @while_running
    def load(self, node: Node) -> bool | None:
        if not node.process.loads:
            return False
        return node.process.end_load()

    @while_running
    def checkpoint(self, node: Node, retained: int) -> bool | None:
        """Store the applied state, and drop all but `retained` of the entries that it covers."""
        process = node.process
        if process.applied_index <= node.disk.checkpoint_index:
            return False
        node.disk.checkpoint_index = process.applied_index
        process.wal.forget_through(process.applied_index - retained)
        node.disk.first_index = process.wal.first_index
        return process.core.snapshots.withdraw()

    @while_running
    def install(self, node: Node) -> bool | None:
        """Finish the fetch of a snapshot. The node recovers anew, but keeps its connections."""
        process = node.process
        if process.snapshot_index is None or node.disk.is_rolled_back:  # its requests are refused
            return False
        process.persist()
        process.observer.on_ended()
        node.disk.install(process.history.committed[: process.snapshot_index])
        if node.disk.membership is not None:
            node.disk.cluster_id = process.history.cluster_id
        node.disk.fence = process.members.fenced_by
        self._recover(node)
        node.links.set_members(node.process.members)
        return node.links.set_inbox(node.process)

    @while_running
    def fill_disk(self, node: Node, room_bytes: int) -> None:
        node.process.core.set_disk_state(is_short=True, is_full=True, entry_room_bytes=room_bytes)

    @while_running
    def pause_apply(self, node: Node) -> None:
        node.process.is_apply_paused = True

    @while_running
    def relieve_disk(self, node: Node) -> None:
        """Undo `fill_disk` and `pause_apply`."""
        node.process.core.set_disk_state(is_short=False, is_full=False, entry_room_bytes=0)
        node.process.is_apply_paused = False
        node.process.needs_tick = True

    # ---- crashes and data folders

    @while_running
    def crash(self, node: Node, written: int = 0, kept: int = 0) -> None:
        """Lose power. `written` changes of the flush survive, and `kept` messages to each peer."""
        node.process.persist(written)
        node.process.observer.on_ended()
        node.links.close(kept)
        node.process = None
        node.links = None

    def _may_start(self, node: Node) -> bool:
        return node.id not in self.lost_founders or bool(self.histories[0].newest_term)

    @while_down
    def start(self, node: Node) -> bool | None:
        if not self._may_start(node):
            return False
        if node.id in self.lost_founders:
            self.lost_founders = frozenset()
            for other in self.running():
                other.process.core.bootstrap.exclude_lost(self.lost_founders)
        if node.disk.is_rolled_back and not rollbacks.is_known_to_all(self, node, node.disk):
            self.counts[Exemption.UNNOTICED_ROLLBACK] += 1
            self._renew_disk(node, rollbacks.copy_of(node.disk))
        self._recover(node)
        node.links = Links(node.process.members, node.process)
        return None

    def _recover(self, node: Node) -> None:
        self.starts += 1
        node.process = Process(node, self)
        if node.disk.is_rolled_back:
            self.rolled_back_runs.add(node.process.members.marks.opening.run_id)

    def _new_disk_id(self, node_id: str) -> str:
        return f"{node_id}{sum(len(history.disks) for history in self.histories)}"

    def _new_disk(self, node_id: str, *, joins: bool) -> Disk:
        disk = Disk(self._new_disk_id(node_id), joins=joins)
        self.histories[-1].disks.append(disk)
        return disk

    @while_down
    def replace_disk(self, node: Node) -> bool | None:
        """Give the node an empty folder; after a forced recovery, one of the new cluster."""
        if self._has_rolled_back_disk():
            return False
        is_recovered = len(self.histories) > 1
        joins = is_recovered or not self._is_bootstrap_refused(node)
        node.spare_disk = node.disk
        node.disk = self._new_disk(node.id, joins=joins)
        if is_recovered:
            node.disk.cluster_id = self.histories[-1].cluster_id
        return None

    def _is_bootstrap_refused(self, node: Node) -> bool:
        """Return whether another founder keeps an empty `node` from founding a second cluster.

        Otherwise only `--join` can, so an operator has to pass it.
        """
        founders = set(self.shape.founder_ids) - set(self.shape.lost_founders)
        if node.id not in founders:
            return False
        for other in (self.nodes[name] for name in founders - {node.id}):
            disks = filter(None, (other.disk, other.spare_disk))
            if all(disk.joins or disk.membership for disk in disks):
                return True
        return False

    @while_down
    def swap_disks(self, node: Node) -> bool | None:
        """Bring the node's previous folder back, as it was."""
        if node.spare_disk is None or self._has_rolled_back_disk():
            return False
        node.disk, node.spare_disk = node.spare_disk, node.disk
        return None

    @while_down
    def force_recovery(self, node: Node, kind: str) -> bool | None:
        """Make a new cluster of the node's whole log. Unless it is a `rehearsal`, that fences.

        It happens once in a run, and only if every folder knows its cluster, and so refuses others.
        """
        disks = [disk for each in self.nodes.values() for disk in (each.disk, each.spare_disk)]
        if len(self.histories) > 1 or not all(disk.cluster_id for disk in disks if disk):
            return False
        if self._has_rolled_back_disk() or node.disk.membership is None:
            return False
        old = node.disk
        before = old.membership.config
        addresses = {name: (name, 0) for name in (node.id, *(each.id for each in before.members))}
        config = lists.bootstrap_members(before, addresses, node.id, old.id)
        if kind != "rehearsal":
            origin = node.id, old.id, old.last_index, old.last_term
            config = lists.with_succession(config, Succession("first", "second", *origin))
        term = max(old.term, old.last_term) + 1
        first_entry = Entry(MEMBERS + lists.encode_config(config), old.last_index + 1, term)
        node.disk = deepcopy(old)
        node.disk.install([*old.entries, first_entry])
        node.disk.cluster_id = "second"
        node.disk.fence = None
        committed = self.histories[0].committed
        if not old.shares(committed, len(committed)):
            self.counts[Exemption.RECOVERY_LOSES_ENTRIES] += 1
        self.histories.append(History.recovered_from(node.disk))
        return None

    @while_down
    def lift_fence(self, node: Node) -> bool | None:
        if node.disk.cluster_id != "first" or len(self.histories) == 1:
            return False
        node.disk.fence = None
        node.disk.overruled = ("second",)
        return None

    # ---- disks that go back

    @while_running
    def take_snapshot(self, node: Node) -> bool | None:
        if node.disk.is_rolled_back:
            return False
        node.snapshot = rollbacks.copy_of(node.disk)
        return None

    @while_down
    def roll_back(self, node: Node) -> bool | None:
        """Bring the snapshot back, if all other nodes know enough to notice that."""
        snapshot = node.snapshot
        if not self._may_go_back(node) or snapshot is None or snapshot.id != node.disk.id:
            return False
        has_other_voters = snapshot.membership is not None and len(snapshot.membership.voters) > 1
        if not has_other_voters or not rollbacks.is_known_to_all(self, node, snapshot):
            return False
        node.disk = rollbacks.copy_of(snapshot)
        node.disk.is_rolled_back = True
        self.histories[0].disks.append(node.disk)
        self.histories[0].served.pop(snapshot.id, None)
        return None

    @while_down
    def lose_last_file(self, node: Node) -> bool | None:
        """Lose the log's newest file, which began at the moment of the snapshot."""
        is_of_this_disk = node.snapshot is not None and node.snapshot.id == node.disk.id
        return self._shorten_log(node, node.snapshot.state() if is_of_this_disk else None)

    @while_down
    def corrupt_last_write(self, node: Node) -> bool | None:
        return self._shorten_log(node, node.disk.before_last_write)

    def _shorten_log(self, node: Node, earlier: LogState | None) -> bool | None:
        if earlier is None or not self._may_go_back(node):
            return False
        return self._renew_disk(node, rollbacks.with_log_of(node.disk, earlier))

    def _may_go_back(self, node: Node) -> bool:
        is_founded = len(self.histories) == 1 and node.disk.cluster_id is not None
        return is_founded and not self._has_rolled_back_disk()

    def _has_rolled_back_disk(self) -> bool:
        """Return whether a node runs on a snapshot. No other disk may lose its marks meanwhile."""
        return any(node.disk.is_rolled_back for node in self.nodes.values())

    def _renew_disk(self, node: Node, disk: Disk) -> None:
        """Give the node `disk`, with its data and a new id."""
        disk.id = self._new_disk_id(node.id)
        disk.is_rolled_back = False
        disk.before_last_write = None
        self.histories[0].disks.append(disk)
        node.disk = disk

    # ---- clients and operators

    @while_running
    def propose(self, node: Node) -> bool | None:
        process = node.process
        if not process.core.is_leader or process.core.is_transferring:
            return False
        command = b"%d" % self.counts["propose"]
        process.core.propose(command, process.observer.commits.new_proposal(command))
        process.needs_tick = True
        return None

    @while_running
    def read(self, node: Node) -> None:
        """Begin a linearizable read."""
        node.process.barrier.ask(node.process.observer.reads.new_read())
        node.process.needs_tick = True

    @while_running
    def change(self, node: Node, kind: str, peers: str) -> bool | None:
        """Ask for a change of each of `peers` at once, even if the core has to refuse that."""
        core = node.process.core
        config = core.members.newest
        try:
            for peer in peers:
                config = _changed(config, kind, peer)
            if config.members == core.members.newest.members:
                return False
            with node.process.observer.members.requested_change():
                core.change_members(config)
        except MembershipConflict:
            return False
        node.process.needs_tick = True
        return None

    @while_running
    def transfer(self, node: Node, peer: str) -> bool | None:
        if not node.process.core.transfer_leadership(peer):
            return False
        node.process.observer.elections.on_transfer_begun(peer)
        node.process.needs_tick = True
        return None

    @while_running
    def resign(self, node: Node) -> bool | None:
        if not node.process.core.is_leader:
            return False
        node.process.core.resign()
        node.process.needs_tick = True
        return None


def _changed(config: lists.Config, kind: str, peer: str) -> lists.Config:
    if kind == "remove":
        return lists.without_member(config, peer) if config.get(peer) else config
    if kind in ("drain", "undrain"):
        return lists.with_drained(config, peer, is_drained=kind == "drain")
    return lists.with_member(config, peer, (peer, 0), as_voter=kind == "voter")
