"""The random choice of the events of one run.

Most steps run a pending event, such as a delivery or an fsync. A fault *holds* some of these back
for a number of steps, so a long delay costs no more than a short one. Each run draws its own kinds
of faults and their rates. Three kinds of timing are much more frequent here than in real life:

- A fault strikes just after a node's state has changed.
- A fault meets a message of the few kinds that the run has drawn as its focus.
- What was held back from a node arrives just after its state has changed.

No choice here knows about a particular bug.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import accumulate
from random import Random

from cute_logger.replication.raft import messages as wire

from .cluster import ALL, Cluster, Event, Node, Shape

SIZES = [(2, 1), (2, 2), (3, 1), (3, 2), *[(3, 3)] * 6, (4, 3), (4, 4), (4, 4), (5, 3), (5, 5)]
"""The numbers of nodes and of founders."""
ENTRY_BYTES = (64, 64, 400 << 10, 1 << 20, 1 << 20, 3 << 20)
"""Sizes with which a message has all entries, two or one, and a window is full after three."""
USUAL_ACTIONS = {"timer": 3.0, "elect": 4.0, "propose": 2.0, "read": 2.0, "heal": 0.7}
"""The weights of the actions that every run has. Each is a method of `Sampler`."""
OPTIONAL_ACTIONS = {
    "crash": 1.5,
    "blackout": 0.15,
    "disconnect": 0.7,
    "cut": 1.5,
    "stray": 2.0,
    "partition": 1.0,
    "depose": 1.5,
    "slow_disk": 1.2,
    "pause": 0.8,
    "change": 2.0,
    "transfer": 1.0,
    "resign": 0.2,
    "checkpoint": 0.8,
    "strain_disk": 0.3,
    "change_disk": 0.25,
    "report": 0.3,
    "go_back": 0.3,
    "narrow_link": 0.1,
    "recover": 0.25,
}
STRIKES = (
    *("crash", "cut", "partition", "slow_disk", "pause"),
    *("timer", "elect", "change", "propose", "read", "heal", "stray", "stray"),
)
"""The actions that can hit a node just after a change of its term, role, members or links."""
MESSAGE_KINDS = (
    *(wire.PreVoteRequest, wire.PreVoteReply, wire.VoteRequest, wire.Vote, wire.TimeoutNow),
    *(wire.AppendEntries, wire.AppendReply, wire.Alive, wire.CommitNotice, wire.SnapshotOffer),
    *(wire.ReadIndexRequest, wire.ReadIndexReply),
)
CHANGES = ("voter",) * 4 + ("learner",) * 2 + ("remove",) * 2 + ("drain", "undrain")
SETTLE_SHARE = 0.4
LAST_BLACKOUT_SHARE = 0.25
"""The share of the settling runs in which all nodes restart first."""

Holds = dict[tuple, int]
"""The step until which a pending event is held back."""


def draw_shape(rng: Random) -> Shape:
    nodes, founders = rng.choice(SIZES)
    shape = Shape(nodes, founders, rng.choice(ENTRY_BYTES), is_cold=rng.random() < 0.25)
    shape = shape._replace(has_subscribers=rng.random() < 0.4)
    if founders >= 3 and rng.random() < 0.1:
        shape = shape._replace(lost_founders=shape.founder_ids[-1])
    return shape


class Sampler:
    """Continues a run with random events, and appends each to `events` before it happens."""

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        events: list[Event],
        holds: Holds,
        on_event: Callable[[Sampler, Node], None],
    ) -> None:
        self.cluster = cluster
        self.events = events
        self._rng = rng
        self._holds = dict(holds)
        self._on_event = on_event
        self._nodes = list(cluster.nodes.values())
        self._step = 0
        self._states: dict[str, tuple] = {}
        self._changed: Node | None = None
        """The node whose state the last event has changed."""

        fault_rate = rng.choice((0.3, 1.0))
        weights = dict(USUAL_ACTIONS)
        for action, weight in OPTIONAL_ACTIONS.items():
            is_needed = action == "change" and cluster.shape.nodes > cluster.shape.founders
            if is_needed or rng.random() < 0.55:
                weights[action] = fault_rate * weight
        self._actions = list(weights)
        self._weights = list(accumulate(w * 2 ** rng.uniform(-2, 2) for w in weights.values()))
        self._strikes = [action for action in STRIKES if action in weights]
        self._action_share = rng.choice((0.02, 0.05, 0.1, 0.25))
        self._strike_share = rng.choice((0.0, 0.05, 0.15, 0.35))
        self._late_tick_share = rng.choice((0.0, 0.1, 0.4))
        self._read_share = rng.choice((0.0, 0.0, 0.05, 0.2))
        self._slow_load_share = rng.choice((0.0, 0.6))
        self._hold_steps = rng.choice((15, 50, 150, 1000))
        self._clocks = rng.choice(("all", "followers", "followers", "own"))
        self._focus = rng.sample(MESSAGE_KINDS, rng.choice((0, 1, 2, 3)))
        self._focus_share = rng.choice((0.1, 0.4))
        self._flood_share = rng.choice((0.0, 0.2, 0.5))
        self._favourite = rng.choice(self._nodes) if rng.random() < 0.5 else None
        """A node that campaigns more often than the others, and so leads several terms."""

    def remaining_holds(self) -> Holds:
        return {key: until - self._step for key, until in self._holds.items()}

    def bootstrap(self) -> None:
        """Elect the first leader without faults."""
        founder = self._rng.choice(self.cluster.running()[: self.cluster.shape.founders])
        for name, *arguments in (("quiesce",), ("timer", "own"), ("quiesce",)):
            self.events.append(Event(founder.id, name, tuple(arguments)))
            self.cluster.run(self.events[-1])

    def run(self, steps: int) -> None:
        rng = self._rng
        if self.events:  # the situation from which this run continues counts as a change
            self._changed = self.cluster.nodes[self.events[-1].node]
        for self._step in range(steps):
            changed, self._changed = self._changed, None
            if changed is not None:
                self._meet_change(changed)
            if rng.random() < self._action_share or not self._run_pending():
                self._act()
        if rng.random() < SETTLE_SHARE:
            self._settle()

    def _settle(self) -> None:
        rng = self._rng
        if rng.random() < LAST_BLACKOUT_SHARE:
            self.blackout(rng.choice(self._nodes))
        if running := self.cluster.running():
            absent = (rng.choice(self._nodes).id,) if rng.random() < 0.4 else ()
            self.events.append(Event(running[0].id, "settle", absent))
            self.cluster.run(self.events[-1])

    def _meet_change(self, node: Node) -> None:
        rng = self._rng
        if node.process is not None and node.process.needs_tick and rng.random() < 0.3:
            self._crowd_before_tick(node)
        if rng.random() < self._flood_share:
            self._flood(node)
        if rng.random() < self._strike_share:
            getattr(self, rng.choice(self._strikes))(node)

    def _crowd_before_tick(self, node: Node) -> None:
        """Send requests and messages to a node whose tick has yet to act on its new state."""
        self._holds[node.id, "tick", ()] = self._step + 1
        self._do(node, "read")
        if "stray" in self._actions:
            self.stray(node)

    def _run_pending(self) -> bool:
        """Run a pending event that is not held, or help a cluster without a leader to elect one."""
        rng = self._rng
        pending = self.cluster.pending()
        if self._holds:
            if min(self._holds.values()) <= self._step:
                self._holds = {key: end for key, end in self._holds.items() if end > self._step}
            pending = [event for event in pending if event not in self._holds]
        if pending:
            node_id, name, arguments = pending[int(rng.random() * len(pending))]
            node = self.cluster.nodes[node_id]
            if self._focus and name == "deliver" and self._is_in_focus(node, *arguments):
                self._disturb_delivery(node, *arguments)
            elif name == "load" and rng.random() < self._slow_load_share:
                self._hold([(node_id, name, arguments)])
            else:
                self._do(node, name, *arguments)
            if self._read_share and rng.random() < self._read_share:
                self._do(node, "read")
            return True
        if self.cluster.leaders() or rng.random() < 0.2:
            return False
        voters = [node for node in self.cluster.running() if node.process.members.is_voter]
        if voters and rng.random() < 0.8:
            self.timer(self._favourite_or(rng.choice(voters)))
        else:
            self.heal(rng.choice(self._nodes))
        return True

    def _is_in_focus(self, node: Node, peer: str) -> bool:
        packet = node.links.next_from(peer, is_late=False).queue[0]
        kind = type(getattr(packet, "message", None))
        return kind in self._focus and self._rng.random() < self._focus_share

    def _disturb_delivery(self, node: Node, peer: str) -> None:
        """Delay the next message for long, or delay the tick after it, or strike after it."""
        draw = self._rng.random()
        if draw < 0.6:
            self._hold(_link_events(peer, node.id)[:2], extra_steps=self._rng.choice((20, 200)))
            if draw < 0.3:
                self.elect(node)
        elif draw < 0.8:
            self._hold([(node.id, "tick", ())])
            self._do(node, "deliver", peer)
        else:
            self._do(node, "deliver", peer)
            getattr(self, self._rng.choice(self._strikes))(node)

    def _flood(self, node: Node) -> None:
        """Let the next few of the events happen that were held back from the node."""
        for key in [key for key in self._holds if key[0] == node.id and key[1] != "start"]:
            if self._rng.random() < 0.6:
                del self._holds[key]
                _, name, arguments = key
                for _ in range(self._rng.choice((1, 3))):
                    self._do(node, name, *arguments)

    def _act(self) -> None:
        rng = self._rng
        (action,) = rng.choices(self._actions, cum_weights=self._weights)
        node = rng.choice(self._nodes)
        getattr(self, action)(self._leader_or(node) if rng.random() < 0.25 else node)

    def _do(self, node: Node, name: str, *arguments: str | int) -> bool:
        is_late = (node.id, "tick", ()) in self._holds or self._rng.random() < self._late_tick_share
        event = Event(node.id, name, arguments, name == "tick" or not is_late)
        self.events.append(event)
        if not self.cluster.run(event):
            self.events.pop()
            return False
        process = node.process
        if process is not None:
            wal = process.wal
            state = wal.term, node.disk.vote, process.core.is_leader, process.members.changes
            state += (len(node.links.inbound), process.members.fenced_by)
            if self._states.get(node.id, state) != state:
                self._changed = node
            self._states[node.id] = state
            self._on_event(self, node)
        return True

    def _leader_or(self, node: Node) -> Node:
        leaders = self.cluster.leaders()
        return self._rng.choice(leaders) if leaders and node not in leaders else node

    def _favourite_or(self, node: Node) -> Node:
        return self._favourite if self._favourite and self._rng.random() < 0.5 else node

    def _peer_of(self, node: Node) -> str:
        return self._rng.choice([other.id for other in self._nodes if other is not node])

    def _hold(self, keys: Iterable[tuple], extra_steps: int = 0) -> int:
        until = self._step + extra_steps + int(self._rng.expovariate(1 / self._hold_steps))
        self._holds.update(dict.fromkeys(keys, until))
        return until

    # ---- actions: time and clients

    def timer(self, node: Node) -> None:
        late_ms = self._rng.choice((500, 2000, 6000)) if self._rng.random() < 0.1 else 0
        self._do(node, "timer", self._clocks, late_ms)
        if self._rng.random() < 0.15:  # two nodes campaign at once
            self._do(self.cluster.nodes[self._peer_of(node)], "timer", "own")

    def elect(self, node: Node) -> None:
        """Let so much time pass that the node begins an election, and the others take part."""
        node = self._favourite_or(node)
        if node.process is not None and node.process.core.is_leader:
            self._do(node, "timer", "all", 1200)  # it has heard nobody for that long
        self._do(node, "timer", self._rng.choice(("all", "followers")))

    def propose(self, node: Node) -> None:
        leader = self._leader_or(node)
        for _ in range(self._rng.choice((1, 1, 1, 3))):
            self._do(leader, "propose")

    def read(self, node: Node) -> None:
        self._do(node, "read")

    def report(self, node: Node) -> None:
        self._do(node, "report")

    # ---- actions: the network

    def heal(self, node: Node) -> None:
        """End one fault early."""
        if self._holds:
            ended = self._rng.choice(list(self._holds.values()))
            self._holds = {key: end for key, end in self._holds.items() if end != ended}
        if node.process and (node.process.is_apply_paused or node.process.core.disk_is_full):
            self._do(node, "relieve_disk")

    def disconnect(self, node: Node) -> None:
        peer = self._peer_of(node)
        self._do(node, "disconnect", peer, self._rng.choice((0, 1, ALL)))
        self._maybe_delay_last_messages(node, peer)

    def _maybe_delay_last_messages(self, node: Node, peer: str) -> None:
        """Let the messages of a closed connection arrive late, which a new one would prevent."""
        if self._rng.random() < 0.5:
            until = self._hold([(peer, "deliver_late", (node.id,))])
            self._holds[peer, "deliver", (node.id,)] = until + self._rng.choice((-5, 10))

    def cut(self, node: Node) -> None:
        """Hold the messages of one link, in one direction."""
        ends = [node.id, self._peer_of(node)]
        self._rng.shuffle(ends)
        self._hold(_link_events(*ends))

    def partition(self, node: Node) -> None:
        """Separate the node, perhaps with another one, from the rest: in one direction or both."""
        side = {node.id, self._peer_of(node)} if self._rng.random() < 0.35 else {node.id}
        direction = self._rng.choice(("out", "in", "both", "both"))
        keys = []
        for inner in sorted(side):
            for outer in (name for name in self.cluster.nodes if name not in side):
                if direction != "in":
                    keys += _link_events(inner, outer)
                if direction != "out":
                    keys += _link_events(outer, inner)
        self._hold(keys)

    def depose(self, node: Node) -> None:
        """Cut a busy leader off and let the others elect one, so that logs differ."""
        leader = self._leader_or(node)
        self.partition(leader)
        self._rng.choice((self.propose, self.propose, self.change, self.transfer))(leader)
        self.elect(self.cluster.nodes[self._peer_of(leader)])

    def stray(self, node: Node) -> None:
        rng = self._rng
        if rng.random() < 0.3:
            self._do(node, "read")
        for _ in range(rng.choice((1, 3, 6))):
            peer = self.cluster.nodes[self._peer_of(node)]
            if kinds := self.cluster.strays.kinds(peer.disk, node.disk):
                self._do(node, "stray", peer.id, rng.choice(kinds), rng.choice((0, 0, 1, 3, ALL)))

    def narrow_link(self, node: Node) -> None:
        peer = self._peer_of(node)
        self._hold(_link_events(peer, node.id))
        self._do(node, "deliver_part", peer)

    def pause(self, node: Node) -> None:
        """Freeze the node. Afterwards it reads much of what has arrived before its next tick."""
        keys = [key for peer in self.cluster.nodes for key in _link_events(peer, node.id)]
        until = self._hold(keys)
        self._holds[node.id, "tick", ()] = until + self._rng.choice((10, 40))

    # ---- actions: disks and processes

    def slow_disk(self, node: Node) -> None:
        work = self._rng.choice((["fsync"], ["fsync"], ["load", "install"], ["fsync", "load"]))
        self._hold((node.id, name, ()) for name in work)

    def strain_disk(self, node: Node) -> None:
        if self._rng.random() < 0.5:
            self._do(node, "pause_apply")
        else:
            self._do(node, "fill_disk", self._rng.choice((0, 4)))

    def checkpoint(self, node: Node) -> None:
        self._do(node, "checkpoint", self._rng.choice((0, 0, 2)))

    def crash(self, node: Node) -> None:
        rng = self._rng
        peer = self._peer_of(node)
        if rng.random() < 0.5:  # it is in the middle of some work
            self._do(node, rng.choice(("read", "propose")))
        if not self._do(node, "crash", rng.choice((0, 0, 1, 2, ALL)), rng.choice((0, 1, ALL, ALL))):
            return
        self._maybe_delay_last_messages(node, peer)
        if rng.random() < 0.3:
            self._hold([(node.id, "start", ())])
        if rng.random() < 0.5:
            self._holds.pop((node.id, "fsync", ()), None)

    def blackout(self, first: Node) -> None:
        """Cut the power of all nodes, and start the `first` again."""
        for node in self._nodes:
            self._do(node, "crash", self._rng.choice((0, 1, ALL)), 0)
        self._do(first, "start")

    def change_disk(self, node: Node) -> None:
        self.crash(node)
        is_swap = node.spare_disk is not None and self._rng.random() < 0.6
        self._do(node, "swap_disks" if is_swap else "replace_disk")

    def go_back(self, node: Node) -> None:
        """Take a snapshot of the node's disk, or let the disk lose its newest contents."""
        kind = self._rng.choice(("roll_back", "roll_back", "lose_last_file", "corrupt_last_write"))
        has_snapshot = node.snapshot is not None and node.snapshot.id == node.disk.id
        if kind != "corrupt_last_write" and not has_snapshot:
            self._do(node, "take_snapshot")
            self.propose(node)
            if self._rng.random() < 0.3:
                return
            self._do(node, "quiesce")
        if kind == "roll_back":  # the peers have to hear of a later commit
            self._do(self._leader_or(node), "timer", "own")
            for name in ("quiesce", "report", "quiesce"):
                self._do(node, name)
        self.crash(node)
        self._do(node, kind)

    # ---- actions: operators

    def change(self, node: Node) -> None:
        leader = self._leader_or(node)
        peers = self._peer_of(leader)
        if self._rng.random() < 0.15:  # a mistake: two nodes at once, or the leader itself
            peers = self._rng.choice((leader.id, peers + self._peer_of(leader)))
        self._do(leader, "change", self._rng.choice(CHANGES), peers)

    def transfer(self, node: Node) -> None:
        leader = self._leader_or(node)
        self._do(leader, "transfer", self._peer_of(leader))

    def resign(self, node: Node) -> None:
        self._do(self._leader_or(node), "resign")

    def recover(self, node: Node) -> None:
        """Force a recovery; after that, move a node to the new cluster or lift its fence."""
        self.crash(node)
        if len(self.cluster.histories) == 1:
            self._do(node, "force_recovery", self._rng.choice(("fence", "fence", "rehearsal")))
        else:
            self._do(node, self._rng.choice(("replace_disk", "lift_fence")))


def _link_events(source: str, target: str) -> list[tuple]:
    """Return the pending events by which messages get from `source` to `target`."""
    return [
        (target, "deliver", (source,)),
        (target, "deliver_late", (source,)),
        (source, "dial", (target,)),
        (source, "read_refusal", (target,)),
        (source, "disconnect", (target,)),
    ]
