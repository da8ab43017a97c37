"""Tests of Raft's rules: one real core on a simulated disk, whose peers the test plays.

These rules are the ones that random runs exercise too rarely. `broken_by` shows that a rule's test
can fail.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
    Vote,
    VoteRequest,
)
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry, Wal
from cute_logger.testing.sim.engine.world.clock import NodeClock
from cute_logger.testing.sim.engine.world.disk import SimDisk

PEERS = ["n1", "n2", "n3", "n4"]
TIMEOUT_S = 5.0
"""A time longer than every election timeout."""
SOON_S = 0.35
"""A time below any election timeout, but above the shorter wait when all nodes are connected."""

Rule = Callable[["RaftNode"], None]
Bug = Callable[[pytest.MonkeyPatch], None]

RULES: list[tuple[Rule, Bug]] = []
"""The rules of the imported test files, each with its bug. `make mutations` lists them."""


def broken_by(bug: Bug) -> Callable[[Rule], Callable[..., None]]:
    """Run a test twice: it must pass as it is, and fail once `bug` is injected."""

    def decorate(rule: Rule) -> Callable[..., None]:
        @pytest.mark.parametrize("has_bug", [False, True], ids=["holds", bug.__name__])
        def test(node: RaftNode, monkeypatch: pytest.MonkeyPatch, has_bug: bool) -> None:
            if has_bug:
                bug(monkeypatch)
                node.restart()  # a core binds its handlers when it is created
                with pytest.raises((AssertionError, pytest.fail.Exception)):
                    rule(node)
            else:
                node.restart()  # so that the two runs differ only by the bug
                rule(node)

        RULES.append((rule, bug))
        return test

    return decorate


class RecordingProposal:
    """A waiter for an entry that records each outcome reported to it."""

    def __init__(self) -> None:
        self.outcomes: list[str] = []

    def on_applied(self, result: Any) -> None:
        self.outcomes.append("applied")

    def on_unknown_outcome(self) -> None:
        self.outcomes.append("unknown")


class RecordingMachine:
    """A state machine that records the indexes of the entries applied to it."""

    def __init__(self) -> None:
        self.applied_index = 0
        self.indexes: list[int] = []

    def ready(self) -> bool:
        return True

    def apply_membership(self, index: int, config: Config) -> None: ...

    def apply(self, index: int, term: int, command: memoryview | None) -> None:
        self.applied_index = index
        self.indexes.append(index)


class RaftNode:
    """The Raft core of node n0 in a cluster of five; with n1 and n2 it has a majority."""

    journal: RaftJournal
    gate: Gate
    machine: RecordingMachine
    core: RaftCore

    def __init__(self) -> None:
        self.now = 0.0
        self.sent: list[tuple[str, Message]] = []
        self.disk = SimDisk(Random(1))
        self._clock = NodeClock(10.0, 1.0)

    def monotonic(self) -> float:
        return self._clock.read(self.now)

    def restart(self, members: Members | None = None, links: Sequence[str] = PEERS) -> None:
        self.disk.is_usable = True
        self.journal = RaftJournal(Wal.open("/wal", files=self.disk))
        self.gate = Gate(self.journal, lambda peer, message: self.sent.append((peer, message)))
        self.machine = RecordingMachine()
        if members is None:
            members = Members("n0", "", Config(()))
            members.add(0, Config.of(Member(name, name, 0, disk_id="") for name in ["n0", *PEERS]))
        self.core = RaftCore(
            members, timing=Timing(), journal=self.journal, gate=self.gate, machine=self.machine
        )
        for peer in links:
            self.core.on_introduced(peer, "")
            self.core.on_connected(peer)

    def lose_power(self) -> None:
        self.disk = self.disk.synced_only(without="")
        self.restart()

    def wait(self, seconds: float) -> None:
        """Let time pass, and run the next tick."""
        self.now += seconds
        self.core.tick()

    def flush(self) -> None:
        """Run an fsync, and the engine's steps that follow it."""
        flush = self.journal.wal.begin_flush()
        if flush is not None:
            flush.run()
            self.journal.wal.end_flush(flush)
            self.core.on_durable()
            self.gate.release()
            self.core.tick()

    def take(self, kind: type[Message]) -> list[tuple[str, Any]]:
        """Return the messages of one kind sent since the last call, and discard all others."""
        messages = [(peer, message) for peer, message in self.sent if isinstance(message, kind)]
        self.sent.clear()
        return messages

    def receive(self, peer: str, message: Message) -> None:
        """Deliver a message, and run the next tick."""
        self.core.receive(peer, message)
        self.core.tick()

    def follow(
        self, term: int, log: Sequence[int] = (), *, leader: str = "n1", commit: int = 0
    ) -> None:
        """Receive a whole log from the leader of `term`; `log` has the term of each entry."""
        entries = [
            Entry(COMMAND + b"%d" % entry_term, index, entry_term)
            for index, entry_term in enumerate(log, start=1)
        ]
        self.receive(leader, AppendEntries(term, 1, commit, 0, 0, entries))
        self.flush()

    def pre_vote(self, *granted_by: str) -> None:
        """Let the election timer expire, and have these peers grant the pre-vote."""
        self.wait(TIMEOUT_S)
        requests = self.take(PreVoteRequest)
        assert requests, "the election timeout started no pre-vote"
        _, request = requests[0]
        for peer in granted_by:
            self.receive(peer, PreVoteReply(request.term, request.round, granted=True))

    def campaign(self) -> VoteRequest:
        """Become a candidate, and return the request for votes."""
        self.pre_vote("n1", "n2")
        self.flush()
        requests = self.take(VoteRequest)
        assert requests, "a granted pre-vote started no election"
        _, request = requests[0]
        return request

    def lead(self) -> int:
        """Win an election, and return its term."""
        term = self.campaign().term
        for peer in ("n1", "n2"):
            self.receive(peer, Vote(term))
        assert self.core.state_name() == "leader", "three of five votes did not win the election"
        return term

    def replicate_to(self, *peers: str) -> None:
        """Make the leader's whole log durable, and have these peers acknowledge it."""
        self.flush()
        for peer in peers:
            next_index = self.journal.last_index + 1
            self.receive(peer, AppendReply(self.core.term(), 1, next_index, success=True))
