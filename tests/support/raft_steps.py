"""Longer steps for the tests of Raft's rules, in terms of a `RaftNode` (`raft_rules.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
import pytest

from cute_logger.replication.raft.members import Config, Member, Members, encode_config
from cute_logger.replication.raft.messages import Alive, AppendEntries, AppendReply
from cute_logger.replication.raft.upstream import MEMBERS
from cute_logger.storage.wal.wal import Entry, Wal

from .raft_rules import PEERS, RaftNode, RecordingProposal

NAMES = ["n0", *PEERS]


def config_of(voters: Sequence[str] = NAMES, learners: Sequence[str] = ()) -> Config:
    """Return a config whose members have the disk id with which `RaftNode` introduces them."""
    names = [*voters, *learners]
    return Config.of(Member(name, name, 0, is_voter=name in voters, disk_id="") for name in names)


def config_entry(config: Config, index: int, term: int) -> Entry:
    return Entry(MEMBERS + encode_config(config), index, term)


def restart_with(node: RaftNode, config: Config) -> None:
    """Restart as a member of `config`, connected to all others."""
    members = Members("n0", "", Config(()))
    members.add(0, config)
    node.restart(members, links=[member.id for member in config.members if member.id != "n0"])


def keep_no_entries_in_memory(node: RaftNode, patch: pytest.MonkeyPatch) -> None:
    """Restart with a log whose durable entries must be loaded from disk."""
    patch.setattr(Wal, "open", partial(Wal.open, cache_bytes_max=0))
    node.restart()


def load_wanted_entries(node: RaftNode, bytes_max: int = 1 << 20) -> None:
    """Load the entries that the core has asked for, as the engine does."""
    journal = node.journal
    while journal.wanted:
        start = journal.wanted.pop()
        journal.add_loaded(start, journal.wal.load(start, bytes_max)(), journal.generation)
    node.core.on_entries_loaded()


def lead_until_idle(node: RaftNode) -> int:
    """Win an election, and have every member acknowledge the log; return the term."""
    term = node.lead()
    node.flush()
    acknowledge(node, *node.core.connected_members())
    node.wait(0.01)  # for the commit notices
    node.sent.clear()
    return term


def propose(node: RaftNode, count: int = 1, size: int = 1) -> list[int]:
    """Propose commands and make them durable on the leader; return their Raft indexes."""
    indexes = [node.core.propose(bytes(size), RecordingProposal()) for _ in range(count)]
    node.flush()
    return indexes


def acknowledge(node: RaftNode, *peers: str, index: int | None = None, **flags: bool) -> None:
    """Have these peers reply to the newest message, with the log up to `index` or its end."""
    for peer in peers:
        acked = node.journal.last_index if index is None else index
        node.receive(peer, AppendReply(node.core.term(), node.core.sent, acked + 1, True, **flags))


def keep_leading(node: RaftNode, seconds: float, alive: Sequence[str] = ("n1", "n2")) -> None:
    """Let time pass, at the end of which the leader hears keepalives from these peers."""
    node.now += seconds
    for peer in alive:
        node.core.receive(peer, Alive(node.core.term()))
    node.core.tick()


def take_entries(node: RaftNode, peer: str) -> list[int]:
    """Return the Raft indexes of the entries sent to `peer`, and discard all messages."""
    packed = [message.entries for to, message in node.take(AppendEntries) if to == peer]
    batches = [msgspec.msgpack.decode(each, type=list[Entry]) for each in packed if each]
    return [entry.index for batch in batches for entry in batch]
