"""Raft, with pysyncobj's elections and our own replication.

pysyncobj 0.3.17 loses acknowledged writes in seven ways (`replication/DESIGN.md` names them).
`Elections` keeps its election skeleton; `Following`, `Leading` and `RaftCore` replace the rest:
appending, acknowledging, applying, reading. None of them does I/O or knows an event loop: messages
come in through `receive`, go out through the gate, time passes through `tick`, and the same code
runs in a simulator.

Invariants:

- Nothing that promises durability leaves before it is durable (the gate), and the leader's own copy
  counts only after its own fsync: a follower's match index is capped by the leader's durable index.
- Only an entry whose term differs is truncated, never one at or below the commit index: that stops
  the node.
- The commit index moves only to what the message at hand has verified.
- Replies carry the term and echo the sequence; those of another term are ignored.
- A voter counts once, and only if it is a member by the newest config in the log (`members.py`).
- One voter changes at a time, the change before and this term's no-op applied; never the leader.
- Apply never passes the durable index; a client hears of an entry after it was applied.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Protocol

from pysyncobj.node import Node

from ..config import Timing
from ..errors import MembershipConflict
from ..runtime import clock
from .following import Machine
from .gate import Gate
from .journal import RaftJournal
from .leading import Leading
from .members import Config, Members, encode_config, is_one_step, next_step
from .messages import Message, TimeoutNow
from .progress import HandOver, Progress
from .upstream import CANDIDATE, COMMAND, MEMBERS

logger = logging.getLogger(__name__)

CAUGHT_UP_BYTES = 256 << 10
"""A learner that lacks no more than this may become a voter."""
COMMIT_NOTICE_S = 0.001
"""With nothing else to send, followers learn a new commit index this much later (CommitNotice)."""


class Proposal(Protocol):
    """Who waits for an entry. One of the two is called, once."""

    def applied(self, result: Any) -> None: ...
    def unknown(self) -> None:
        """Leadership was lost: the entry may still be committed."""


class RaftCore(Leading):
    def __init__(
        self,
        members: Members,
        *,
        timing: Timing,
        journal: RaftJournal,
        gate: Gate,
        machine: Machine,
    ) -> None:
        self._waiting: dict[int, Proposal] = {}
        """Who waits for an entry, by its index."""
        self._notice_at: float | None = None
        self._handing_over: HandOver | None = None
        super().__init__(
            members,
            timing=timing,
            journal=journal,
            gate=gate,
            machine=machine,
        )

    # ---- how far it is

    def next_wake(self) -> float:
        """When, by `clock.now`, the next tick is due at the latest."""
        if self.is_leader:
            due = self._next_heartbeat
            return due if self._notice_at is None else min(due, self._notice_at)
        soon = clock.now() + 0.01
        return max(self._deadline, soon)

    # ---- proposals

    @property
    def is_handing_over(self) -> bool:
        """It takes no proposals then, so that its successor can catch up."""
        return self._handing_over is not None

    def propose(self, command: bytes, proposal: Proposal) -> int:
        """Append `command` as the next entry and return its index, on a leader that goes on."""
        assert self.is_leader
        assert not self.is_handing_over
        index = self._wal.last_index + 1
        self.journal.add(COMMAND + command, index, self._term)
        self._waiting[index] = proposal
        self._kick = True
        return index

    @property
    def has_many_waiting(self) -> bool:
        """Is more than one entry under way that was proposed here?"""
        return len(self._waiting) > 1

    def read_index(self, answer: Callable[[int | None], None]) -> None:
        """Answer with an index; a read at or above it shows all that was acknowledged before. None:
        not the leader.

        Needs this term's no-op committed, or the commit index may lag behind the previous leader's
        (Raft, section 8).
        """
        if not self.is_leader or self._noop_index is None:
            answer(None)
            return
        self._reads.add(max(self._commit, self._noop_index), self._sequence, answer)
        self._kick = True

    def hand_over(self, peer: str | None = None) -> bool:
        """Stop taking proposals and pass leadership to `peer`, or to the most advanced follower,
        once it has all; to a drained one only if there is no other.
        """
        candidates = [node for node in self._seated & self._connected if peer in (None, node.id)]
        if not self.is_leader or not candidates:
            return False
        target = max(
            candidates,
            key=lambda node: (not self._is_drained(node), self._progress[node].acked, node.id),
        )
        self._handing_over = HandOver(target, clock.now() + self.timing.election_timeout_s_max)
        return True

    def successor(self) -> str | None:
        """The best follower to lead in this node's place at once: it lacks little, its disk has
        room, and it is not drained.
        """
        fit = [
            (self._progress[node].acked, node.id)
            for node in self._seated & self._connected
            if not self._progress[node].is_short
            and not self._is_drained(node)
            and self._is_caught_up(node.id)
        ]
        return max(fit)[1] if fit else None

    def _is_drained(self, node: Node) -> bool:
        member = self.members.newest.get(node.id)
        return member is not None and member.is_drained

    # ---- messages

    def receive(self, peer: str, message: Message) -> bool:
        """Take one message from a peer that has introduced itself. False: no tick is due for it."""
        handler = self._HANDLERS.get(type(message))
        return handler is not None and handler(self, self._node(peer), message) is not False

    def connected(self, peer: str) -> None:
        """A connection to `peer` is open: whatever was under way on an older one is lost."""
        super().connected(peer)
        node = self._node(peer)
        if self.is_leader and node in self._progress:
            acked = self._progress[node].acked
            self._next[node] = (acked or self._wal.last_index) + 1
            self._kick = True

    def introduced(self, peer: str, disk_id: str) -> None:
        is_new = self._disk_ids.get(peer) != disk_id
        super().introduced(peer, disk_id)
        if is_new and self._progress.pop(self._node(peer), None) is not None:
            # What another disk acknowledged says nothing of this one.
            self._lead_members()

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self._progress = {}
        self._lead_members()
        self._reads.fail()
        super()._SyncObj__onBecomeLeader()
        if not self.members.is_known:
            self._append_config(self.members.bootstrap_config(self._disk_ids))
        self._kick = True
        logger.info("became leader", extra={"term": self._term, "index": self._noop_index})

    def _was_applied(self, index: int, result: Any) -> None:
        proposal = self._waiting.pop(index, None)
        if proposal is not None:
            proposal.applied(result)

    def _leadership_lost(self) -> None:
        is_planned = self._handing_over is not None and self._handing_over.sent
        event = "handed leadership over" if is_planned else "lost leadership"
        logger.log(
            logging.INFO if is_planned else logging.WARNING, event, extra={"term": self._term}
        )
        self._handing_over = self._notice_at = None
        self._progress = {}
        self._reads.fail()
        waiting, self._waiting = self._waiting, {}
        for proposal in waiting.values():
            proposal.unknown()

    # ---- members, on the leader

    def may_change_members(self) -> bool:
        """Is there no change under way, and all that earlier leaders committed known?"""
        if not self.is_leader or self._noop_index is None or self._handing_over is not None:
            return False
        return bool(self._applied >= max(self.members.index, self._noop_index))

    def change_members(self, config: Config) -> None:
        """Append `config`, which rules at once. MembershipConflict."""
        me = config.get(self.node_id)
        if not self.may_change_members():
            raise MembershipConflict("another change of members is not committed yet")
        if me is None or not me.is_voter or not is_one_step(self.members.newest, config):
            raise MembershipConflict("one voter at a time, and not the leader")
        if not self._has_majority(config):
            raise MembershipConflict("too few of the voters that would remain are alive")
        self._append_config(config)

    def _has_majority(self, config: Config) -> bool:
        """Could the voters in `config` commit anything now?"""
        horizon = clock.now() - self.timing.check_quorum_s
        voters = config.voters()
        alive = {node.id for node in self._seated if self._responded[node] > horizon}
        return 2 * (1 + len(alive & voters.keys())) > len(voters)

    def _append_config(self, config: Config) -> None:
        index = self._wal.last_index + 1
        self.journal.add(MEMBERS + encode_config(config), index, self._term)
        self.members.add(index, config)
        self._adopt()
        self._kick = True
        roles = {member.id: member.role for member in config.members}
        logger.info("changes members", extra={"index": index, "members": roles})

    def _adopt(self) -> None:
        super()._adopt()
        if self.is_leader:
            self._lead_members()

    def _lead_members(self) -> None:
        """Have a Progress for everybody who gets entries, and for nobody else."""
        targets = self._others | self._learners
        for node in targets - set(self._progress):
            self._progress[node] = Progress()
            self._next[node] = self._wal.last_index + 1
            self._responded[node] = clock.now()
        for node in set(self._progress) - targets:
            del self._progress[node]
        self.on_durable()
        if self._handing_over is not None and self._handing_over.target not in self._others:
            self._handing_over = None

    def _is_caught_up(self, peer: str) -> bool:
        progress = self._progress.get(self._node(peer))
        if progress is None or progress.acked < self.members.index:
            return False
        missing = self.journal.bytes_between(progress.acked, self._wal.last_index)
        return missing <= CAUGHT_UP_BYTES

    def _change_by_itself(self) -> None:
        """Propose what the leader changes by itself: a new disk under a known id, a learner that is
        ready.
        """
        if self.may_change_members():
            step = next_step(self.members.newest, self._disk_ids, self._is_caught_up)
            if step is not None:
                self._append_config(step)

    # ---- leading

    def has_work(self) -> bool:
        """Would a tick do something now, not only when its time has come?"""
        if super().has_work() or self._kick or self._handing_over is not None:
            return True
        if not self.is_leader:
            return False
        return self._may_commit() or len(self._seated) < len(self._progress)

    # ---- the tick

    def _onTick(self, timeToWait: float = 0.0) -> None:  # noqa: N802, N803
        committed = self._commit
        if self._is_stock_tick_due():
            super()._onTick(0.0)
        if not self.is_leader:
            return
        if self._noop_index is not None and self._applied >= self._noop_index:
            self.synced = True
        if self._commit > committed and self._notice_at is None:
            self._notice_at = clock.now() + COMMIT_NOTICE_S
        self._replicate_new()
        if self._reads.waiting:
            self._reads.check(self._echoed, self._quorum)
        if len(self._seated) < len(self._progress):
            self._change_by_itself()
        if self._handing_over is not None:
            self._hand_over_when_ready(self._handing_over)

    tick = _onTick
    """Let time pass, and do what the messages since the last tick call for."""

    def _is_stock_tick_due(self) -> bool:
        """Has stock code anything to do? It counts votes, commits and living nodes, applies, and
        looks at its timers. Most turns of the loop have nothing of that.
        """
        if super().has_work():
            return True
        if self.is_leader:
            return clock.now() > self._next_heartbeat or self._may_commit()
        return self._state == CANDIDATE or clock.now() > self._deadline

    def _replicate_new(self) -> None:
        round_needed = bool(self._reads.waiting) and self._reads.start_round(self._sequence)
        if self._kick or round_needed:
            self._kick = False
            for node in self._progress:
                self._replicate(node, heartbeat=round_needed)
            if all(progress.told_commit >= self._commit for progress in self._progress.values()):
                self._notice_at = None
        if self._notice_at is not None and clock.now() >= self._notice_at:
            self._notice_at = None
            self._tell_commit()

    def _hand_over_when_ready(self, hand_over: HandOver) -> None:
        if clock.now() > hand_over.until:
            self._handing_over = None
        elif not hand_over.sent and self._progress[hand_over.target].acked == self._wal.last_index:
            hand_over.sent = True
            self.gate.post(hand_over.target.id, TimeoutNow(self._term))
