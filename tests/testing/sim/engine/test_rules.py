"""Raft rules that random runs test too rarely, checked on one core with its real log on a simulated
disk, and with scripted messages.

Each rule is tested twice: it holds, and the test fails if the rule is broken on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from random import Random
from typing import Any

import msgspec
import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.raft import gate as gate_module
from cute_logger.replication.raft.bootstrap import Bootstrap
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.replication.raft.members import Config, Member, Members, encode_config, with_member
from cute_logger.replication.raft.messages import (
    PROTOCOL,
    Alive,
    AppendEntries,
    AppendReply,
    CommitNotice,
    Hello,
    Message,
    PreVoteReply,
    PreVoteRequest,
    ReadIndexReply,
    ReadIndexRequest,
    Vote,
    VoteRequest,
)
from cute_logger.replication.raft.read_barrier import ASK_AGAIN_S, LATE_S, ReadBarrier
from cute_logger.replication.raft.upstream import COMMAND, MEMBERS, NOOP
from cute_logger.replication.runtime import clock
from cute_logger.replication.transport.admission import admission_refusal
from cute_logger.storage.wal.wal import Entry, Wal
from cute_logger.testing.sim.engine.patching import simulated_time_and_randomness
from cute_logger.testing.sim.engine.world.clock import NodeClock
from cute_logger.testing.sim.engine.world.disk import SimDisk
from support.mutations.log import all_is_durable
from support.mutations.members import a_majority_founds

PEERS = ["n1", "n2", "n3", "n4"]
NOBODY = Config(())
FAR_S = 5.0
"""A time longer than every election timeout."""
SOON_S = 0.35
"""A time below any election timeout, but above the shorter wait when all nodes are connected."""


class Nobody:
    """A waiter for an entry that ignores the outcome."""

    def on_applied(self, result: Any) -> None: ...
    def replaced(self) -> None: ...
    def on_unknown_outcome(self) -> None: ...


class Applied:
    """A fake state machine that records the indexes of the entries applied to it."""

    def __init__(self) -> None:
        self.applied_index = 0
        self.indexes: list[int] = []

    def ready(self) -> bool:
        return True

    def apply_membership(self, index: int, config: Config) -> None: ...

    def apply(self, index: int, term: int, command: memoryview | None) -> None:
        self.applied_index = index
        self.indexes.append(index)


class Lone:
    """The Raft core of node n0 in a cluster of five; the test acts as the other nodes."""

    journal: RaftJournal
    gate: Gate
    machine: Applied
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
        self.machine = Applied()
        everybody = Config.of(Member(name, name, 0, disk_id="") for name in ["n0", *PEERS])
        if members is None:
            members = Members("n0", "", NOBODY)
            members.add(0, everybody)
        self.core = RaftCore(
            members,
            timing=Timing(),
            journal=self.journal,
            gate=self.gate,
            machine=self.machine,
        )
        for peer in links:
            self.core.on_introduced(peer, "")
            self.core.on_connected(peer)

    def lose_power(self) -> None:
        self.disk = self.disk.synced_only(without="")
        self.restart()

    def flush(self) -> None:
        """Run an fsync, and the engine's steps that follow it."""
        flush = self.journal.wal.begin_flush()
        if flush is not None:
            flush.run()
            self.journal.wal.end_flush(flush)
            self.core.on_durable()
            self.gate.release()
            self.core.doTick(0.0)

    def take(self, kind: type[Message]) -> list[tuple[str, Any]]:
        """Return the messages of one kind that were sent since the last call."""
        found = [(peer, message) for peer, message in self.sent if isinstance(message, kind)]
        self.sent.clear()
        return found

    def tell(self, peer: str, message: Message) -> None:
        """Deliver a message, and run the next iteration."""
        self.core.receive(peer, message)
        self.core.doTick(0.0)

    def follow(self, term: int, *terms: int, leader: str = "n1", commit: int = 0) -> None:
        """Receive a whole log from a leader, as entries with these terms."""
        entries = [Entry(COMMAND + b"%d" % each, at + 1, each) for at, each in enumerate(terms)]
        self.tell(leader, AppendEntries(term, 1, commit, 0, 0, entries))
        self.flush()

    def campaign(self) -> VoteRequest:
        """Let the election timer expire, and have two other nodes grant the pre-vote."""
        self.now += FAR_S
        self.core.doTick(0.0)
        (_, asked), *_ = self.take(PreVoteRequest)
        for peer in ("n1", "n2"):
            self.tell(peer, PreVoteReply(asked.term, asked.round, granted=True))
        self.now += FAR_S
        self.core.doTick(0.0)
        self.flush()
        (_, request), *_ = self.take(VoteRequest)
        assert isinstance(request, VoteRequest)
        return request

    def lead(self) -> int:
        """Win an election, and return its term."""
        term = self.campaign().term
        for peer in ("n1", "n2"):
            self.tell(peer, Vote(term))
        assert self.core.is_leader
        return term


@pytest.fixture
def lone() -> Iterator[Lone]:
    lone = Lone()
    with simulated_time_and_randomness(lone.monotonic, seed=1):
        lone.restart()
        yield lone


Rule = Callable[[Lone], bool]
Break = Callable[[pytest.MonkeyPatch], None]


def a_vote_survives_a_power_loss(lone: Lone) -> bool:
    lone.tell("n1", VoteRequest(5, 0, 0, transfer=False, voter=""))
    lone.flush()
    assert lone.take(Vote) == [("n1", Vote(5))]
    lone.lose_power()
    lone.tell("n2", VoteRequest(5, 0, 0, transfer=False, voter=""))
    lone.flush()
    return not lone.take(Vote)


def a_vote_waits_for_its_fsync(lone: Lone) -> bool:
    lone.tell("n1", VoteRequest(5, 0, 0, transfer=False, voter=""))
    return not lone.take(Vote)


def a_vote_request_waits_for_its_fsync(lone: Lone) -> bool:
    """The request implies the candidate's own vote, which a power loss could otherwise undo."""
    lone.now += FAR_S
    lone.core.doTick(0.0)
    (_, asked), *_ = lone.take(PreVoteRequest)
    for peer in ("n1", "n2"):
        lone.tell(peer, PreVoteReply(asked.term, asked.round, granted=True))
    lone.now += FAR_S
    lone.core.doTick(0.0)
    assert lone.core.state_name() == "candidate"
    return not lone.take(VoteRequest)


def a_gathered_majority_does_not_wait_for_the_timer(lone: Lone) -> bool:
    lone.restart(links=PEERS[:2])
    lone.now += SOON_S
    lone.core.doTick(0.0)
    return bool(lone.take(PreVoteRequest))


def who_led_longest_ago_stands_first(lone: Lone) -> bool:
    """The order of ids wraps around: n0 is first after leader n4, and last after leader n1."""
    stood = []
    for term, leader in ((5, PEERS[-1]), (6, PEERS[0])):
        lone.follow(term, leader=leader)
        lone.core.on_disconnected(leader)
        lone.now += SOON_S / 3
        lone.core.doTick(0.0)
        stood.append(bool(lone.take(PreVoteRequest)))
    return stood == [True, False]


def a_minority_waits_for_the_timer(lone: Lone) -> bool:
    lone.restart(links=PEERS[:1])
    lone.now += SOON_S
    lone.core.doTick(0.0)
    return not lone.take(PreVoteRequest)


def who_has_a_leader_does_not_hurry(lone: Lone) -> bool:
    lone.follow(5, leader="n1")
    lone.core.on_introduced("n2", "")
    lone.core.on_connected("n2")
    lone.now += SOON_S
    lone.core.doTick(0.0)
    return not lone.take(PreVoteRequest)


def a_cluster_is_not_founded_early_without_a_member(lone: Lone) -> bool:
    initial_members = Config.of(Member(name, name, 0) for name in ["n0", *PEERS])
    lone.restart(Members("n0", "", initial_members), links=PEERS[1:])
    lone.now += SOON_S
    lone.core.doTick(0.0)
    early = lone.take(PreVoteRequest)
    lone.now += FAR_S
    lone.core.doTick(0.0)
    assert lone.take(PreVoteRequest)
    return not early


def found(lone: Lone, *others: str) -> bool:
    """Return whether n0 can bootstrap a cluster of five nodes with these other nodes."""
    lone.restart(Members("n0", "", Config.of(Member(name, name, 0) for name in ["n0", *PEERS])))
    lone.now += FAR_S
    lone.core.tick()
    (_, asked), *_ = lone.take(PreVoteRequest)
    for peer in others:
        lone.tell(peer, PreVoteReply(asked.term, asked.round, granted=True))
    lone.now += FAR_S
    lone.core.tick()
    for peer in others:
        lone.tell(peer, Vote(lone.core.term()))
    return lone.core.is_leader


def a_cluster_is_founded_by_all_its_nodes(lone: Lone) -> bool:
    assert found(lone, *PEERS)
    lone.disk = SimDisk(Random(1))
    return not found(lone, *PEERS[1:])


def nobody_helps_to_found_a_cluster_beside_data(lone: Lone) -> bool:
    """An operator declared n1 lost, but this node is connected to n1, which has data."""
    lone.restart(Members("n0", "", Config.of(Member(name, name, 0) for name in ["n0", *PEERS])))
    hello = Hello(PROTOCOL, "n1", "c", None, "", ("n1", 0), 2, "n0")
    lone.core.bootstrap.on_introduced(hello)
    lone.tell("n2", VoteRequest(1, 0, 0, transfer=False, voter=None))
    lone.flush()
    return not lone.take(Vote)


def the_entry_that_founded_the_cluster_is_never_overwritten(lone: Lone) -> bool:
    """The entry is not known to be committed, as after a restart."""
    initial_members = Config.of(Member(name, name, 0, disk_id="") for name in ["n0", *PEERS])
    lone.restart(Members("n0", "", initial_members))
    entries = [Entry(NOOP, 1, 1), Entry(MEMBERS + encode_config(initial_members), 2, 1)]
    lone.tell("n1", AppendEntries(1, 1, 0, 0, 0, entries))
    with pytest.raises(BaseException, match="bootstrap entry"):
        lone.tell("n2", AppendEntries(2, 1, 0, 0, 0, [Entry(NOOP, 1, 2)]))
    return lone.journal.term_at(1) == 1


def a_voter_counts_once(lone: Lone) -> bool:
    term = lone.campaign().term
    lone.tell("n1", Vote(term))
    lone.tell("n1", Vote(term))
    return not lone.core.is_leader


def a_vote_of_another_term_does_not_count(lone: Lone) -> bool:
    term = lone.campaign().term
    lone.tell("n1", Vote(term))
    lone.tell("n2", Vote(term - 1))
    return not lone.core.is_leader


def nobody_votes_for_a_shorter_log(lone: Lone) -> bool:
    lone.follow(1, 1, 1)
    lone.now += FAR_S
    lone.take(Vote)
    lone.tell("n2", VoteRequest(7, 1, 1, transfer=False, voter=""))
    lone.flush()
    return not lone.take(Vote)


def an_acknowledgement_of_an_earlier_term_does_not_count(lone: Lone) -> bool:
    lone.follow(1, 1, 1)
    term = lone.lead()
    lone.flush()
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term - 1, 1, 4, success=True))
    return lone.core.commit_index() == 0


def entries_of_earlier_terms_are_not_counted(lone: Lone) -> bool:
    """Figure 8 of the Raft paper: another leader may overwrite entries that are on a majority."""
    lone.follow(1, 1, 1)
    term = lone.lead()
    lone.flush()
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term, 1, 3, success=True))
    early = lone.core.commit_index()
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term, 1, 4, success=True))
    assert lone.core.commit_index() == 3
    return early == 0


def the_leader_counts_after_its_own_fsync(lone: Lone) -> bool:
    term = lone.lead()
    lone.flush()
    index = lone.core.propose(b"x", Nobody())
    assert index is not None
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term, 1, index + 1, success=True))
    return lone.core.commit_index() < index


def a_late_message_does_not_truncate(lone: Lone) -> bool:
    lone.follow(1, 1, 1, 1)
    lone.follow(1, 1, 1)
    return lone.journal.last_index == 3


def a_committed_entry_is_never_overwritten(lone: Lone) -> bool:
    lone.follow(1, 1, 1, commit=2)
    lone.tell("n1", AppendEntries(1, 2, 2, 2, 1, []))
    with pytest.raises(BaseException, match="overwrite committed"):
        lone.tell("n2", AppendEntries(2, 1, 2, 0, 0, [Entry(COMMAND + b"other", 1, 2)]))
    return lone.journal.term_at(1) == 1


def a_longer_log_is_not_committed_unseen(lone: Lone) -> bool:
    """The log's tail is from another leader; the current one confirms only the first entry."""
    lone.follow(1, 1, 1, 1)
    lone.tell("n2", AppendEntries(2, 1, 3, 0, 0, [Entry(COMMAND + b"1", 1, 1)]))
    return lone.core.commit_index() == 1


def a_notice_commits_what_is_the_leaders_own(lone: Lone) -> bool:
    """The new leader's commit index points into the old leader's tail,
    which has different entries."""
    lone.follow(1, 1, 1, 1)
    lone.tell("n2", AppendEntries(2, 1, 0, 0, 0, [Entry(COMMAND + b"1", 1, 1)]))
    lone.tell("n2", CommitNotice(2, 3, 2))
    assert lone.core.commit_index() < 3, "another entry is committed"
    lone.tell("n2", CommitNotice(2, 1, 1))
    return lone.core.commit_index() == 1 and lone.machine.indexes == [1]


def a_notice_of_an_earlier_leader_does_not_count(lone: Lone) -> bool:
    lone.follow(1, 1, 1)
    lone.tell("n2", AppendEntries(2, 1, 0, 0, 0, []))
    lone.tell("n1", CommitNotice(1, 2, 1))
    return lone.core.commit_index() == 0


def the_leader_gives_notice_of_what_it_committed(lone: Lone) -> bool:
    """An idle leader sends its commit index well before the next heartbeat,
    and needs no response."""
    term = lone.lead()
    lone.flush()
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term, 1, lone.journal.last_index + 1, success=True))
    assert lone.core.commit_index() == lone.journal.last_index
    lone.now += 0.01
    lone.core.doTick(0.0)
    told = lone.take(CommitNotice)
    notice = CommitNotice(term, lone.journal.last_index, term)
    return sorted(told, key=itemgetter(0)) == [(peer, notice) for peer in PEERS]


def only_followers_with_subscribers_get_the_notice_at_once(lone: Lone) -> bool:
    term = lone.lead()
    lone.flush()
    end = lone.journal.last_index + 1
    lone.tell("n1", AppendReply(term, 1, end, success=True, has_subscribers=True))
    assert not lone.take(CommitNotice), "the entry is not committed yet"
    lone.tell("n2", AppendReply(term, 1, end, success=True))
    early = [peer for peer, _ in lone.take(CommitNotice)]
    lone.now += 0.01
    lone.core.doTick(0.0)
    late = sorted(peer for peer, _ in lone.take(CommitNotice))
    return (early, late) == (["n1"], ["n2", "n3", "n4"])


def what_was_acknowledged_is_not_called_lost(lone: Lone) -> bool:
    """A message was lost, and the next one conflicts with the tail of another leader's log."""
    lone.follow(2, 1, 1, 2, 2, commit=1)
    lone.tell("n2", AppendEntries(3, 1, 1, 2, 1, []))
    lone.flush()
    assert lone.take(AppendReply)[-1][1].next_index == 3
    lone.tell("n2", AppendEntries(3, 3, 1, 4, 3, [Entry(COMMAND + b"new", 5, 3)]))
    lone.flush()
    ((_, reply),) = lone.take(AppendReply)
    return not reply.success and reply.next_index == 3


def an_old_leader_is_told_of_its_end(lone: Lone) -> bool:
    lone.follow(3, 3)
    lone.take(AppendReply)
    lone.tell("n2", AppendEntries(2, 1, 0, 0, 0, [Entry(COMMAND + b"old", 1, 2)]))
    lone.flush()
    ((peer, reply),) = lone.take(AppendReply)
    return peer == "n2" and reply.term == 3 and not reply.success


def an_index_for_a_read_waits_for_a_majority(lone: Lone) -> bool:
    term = lone.lead()
    lone.flush()
    answers: list[int | None] = []
    lone.core.read_index(answers.append)
    lone.core.doTick(0.0)
    sent = max(message.sequence for _, message in lone.take(AppendEntries))
    lone.tell("n1", AppendReply(term, sent, 2, success=True))
    lone.tell("n1", AppendReply(term, sent, 2, success=True))
    early = list(answers)
    lone.tell("n2", AppendReply(term, sent, 2, success=True))
    assert answers == [1]
    return not early


def an_index_for_a_read_covers_what_earlier_leaders_committed(lone: Lone) -> bool:
    lone.follow(1, 1, 1)
    term = lone.lead()
    lone.flush()
    first_of_term = lone.journal.last_index
    answers: list[int | None] = []
    lone.core.read_index(answers.append)
    lone.core.doTick(0.0)
    sent = max(message.sequence for _, message in lone.take(AppendEntries))
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term, sent, 1, success=True))
    (index,) = answers
    return index is not None and index >= first_of_term


def a_follower_that_waits_for_its_disk_says_that_it_is_alive(lone: Lone) -> bool:
    entry = Entry(COMMAND, 1, 1)
    lone.tell("n1", AppendEntries(1, 1, 0, 0, 0, [entry]))
    said = {type(message) for _, message in lone.sent}
    lone.flush()
    assert lone.take(AppendReply)
    return AppendReply not in said and Alive in said


def a_leader_whose_followers_wait_for_their_disks_goes_on(lone: Lone) -> bool:
    term = lone.lead()
    lone.flush()
    for _ in range(10):
        lone.now += 0.5 * lone.core.timing.check_quorum_s
        for peer in ("n1", "n2"):
            lone.tell(peer, Alive(term))
    return lone.core.is_leader


def a_cold_read_from_before_a_truncation_is_not_used(lone: Lone) -> bool:
    lone.follow(1, 1, 1)
    before = lone.journal.wal.load(1, 1 << 20)()
    generation = lone.journal.generation
    lone.follow(2, 2, 2, leader="n2")
    lone.journal.wal._cache.evict(0, 3)
    assert lone.journal.read(1, 1 << 20) is None
    lone.journal.add_loaded(1, before, generation)
    return lone.journal.read(1, 1 << 20) is None


def an_answer_to_an_earlier_process_is_not_taken(lone: Lone) -> bool:
    """A ReadIndex reply from before the restart may miss entries that were acknowledged since."""
    lone.follow(1, 1)
    ReadBarrier(lone.core, lone.gate, "00a1b2c3d4e5").ask(lambda index: None)
    ((_, asked),) = lone.take(ReadIndexRequest)
    lone.restart()
    lone.follow(1, 1)
    answers: list[int | None] = []
    for token in ("f0a1b2c3d4e5", "000000000000"):
        barrier = ReadBarrier(lone.core, lone.gate, token)
        barrier.ask(answers.append)
        barrier.on_reply(ReadIndexReply(asked.request, 1))
    return not answers


def an_answer_counts_also_when_it_was_asked_for_again(lone: Lone) -> bool:
    lone.follow(1, 1)
    barrier, answers = ReadBarrier(lone.core, lone.gate, "00a1b2c3d4e5"), list[int | None]()
    barrier.ask(answers.append)
    ((_, asked),) = lone.take(ReadIndexRequest)
    lone.now += 2 * ASK_AGAIN_S
    barrier.poll()
    barrier.on_reply(ReadIndexReply(asked.request, 1))
    return answers == [1]


def an_answer_to_those_before_is_not_taken(lone: Lone) -> bool:
    lone.follow(1, 1)
    barrier, answers = ReadBarrier(lone.core, lone.gate, "00a1b2c3d4e5"), list[int | None]()
    barrier.ask(lambda index: None)
    lone.now += 2 * ASK_AGAIN_S
    barrier.poll()
    (_, first), (_, again) = lone.take(ReadIndexRequest)
    barrier.on_reply(ReadIndexReply(first.request, 1))
    barrier.ask(answers.append)
    barrier.on_reply(ReadIndexReply(again.request, 1))
    return not answers


def the_next_leader_is_asked_at_once(lone: Lone) -> bool:
    lone.follow(1, 1)
    barrier = ReadBarrier(lone.core, lone.gate, "00a1b2c3d4e5")
    barrier.ask(lambda index: None)
    lone.follow(2, 1, 2, leader="n2")
    barrier.poll()
    return [peer for peer, _ in lone.take(ReadIndexRequest)] == ["n1", "n2"]


def an_entry_in_the_place_of_a_durable_one_is_not_durable(lone: Lone) -> bool:
    lone.follow(1, 1, 1)
    lone.tell("n2", AppendEntries(2, 1, 1, 0, 0, [Entry(COMMAND + b"other", 1, 2)]))
    early = list(lone.machine.indexes)
    lone.flush()
    assert lone.machine.indexes == [1]
    return not early


def a_learner_becomes_a_voter_once_it_has_caught_up(lone: Lone) -> bool:
    term = lone.lead()

    def commit() -> None:
        for _ in range(3):
            lone.flush()
            for peer in ("n1", "n2"):
                lone.tell(peer, AppendReply(term, 1, lone.journal.last_index + 1, success=True))

    commit()
    newest = lone.core.members.newest
    lone.core.on_introduced("n5", "its disk")
    lone.core.change_members(with_member(newest, "n5", ("n5", 0), as_voter=True))
    commit()
    early = lone.core.members.newest.voters()
    lone.tell("n5", AppendReply(term, 1, lone.journal.last_index + 1, success=True))
    commit()
    assert lone.core.members.newest.voters()["n5"] == "its disk"
    return "n5" not in early


def a_learner_does_not_count(lone: Lone) -> bool:
    term = lone.lead()

    def acknowledge(*peers: str) -> None:
        lone.flush()
        for peer in peers:
            lone.tell(peer, AppendReply(term, 1, lone.journal.last_index + 1, success=True))

    acknowledge("n1", "n2")
    lone.core.on_introduced("n5", "its disk")
    lone.core.change_members(with_member(lone.core.members.newest, "n5", ("n5", 0), as_voter=False))
    newest = lone.journal.last_index
    acknowledge("n1", "n5")
    early = lone.core.commit_index()
    acknowledge("n2")
    assert lone.core.commit_index() >= newest
    return early < newest


def another_disk_under_a_voters_id_does_not_count(lone: Lone) -> bool:
    term = lone.lead()
    lone.flush()
    lone.core.on_introduced("n1", "another disk")
    for peer in ("n1", "n2"):
        lone.tell(peer, AppendReply(term, 1, 2, success=True))
    early = lone.core.commit_index()
    lone.tell("n3", AppendReply(term, 1, 2, success=True))
    assert lone.core.commit_index() == 1
    return early == 0


def a_leader_is_heard_that_only_an_uncommitted_list_leaves_out(lone: Lone) -> bool:
    """That leader would truncate the uncommitted list, but cannot if it is rejected."""
    members = lone.core.members
    members.add(7, members.newest.without("n1"))
    members.record_peer_config("n2", 2, ("n0", "n1", "n2"))
    hello = Hello(PROTOCOL, "n1", None, None, "", ("n1", 0), 0, "n0")
    return admission_refusal(hello, members) is None


def a_candidate_is_heard_that_only_an_uncommitted_list_leaves_out(lone: Lone) -> bool:
    """The candidate may need this vote, and no other node may be left to confirm its membership."""
    members = lone.core.members
    members.add(7, members.newest.without("n1"))
    members.is_leaderless = True
    hello = Hello(PROTOCOL, "n1", None, None, "", ("n1", 0), 0, "n0")
    is_heard = admission_refusal(hello, members) is None
    members.mark_applied(7)
    assert admission_refusal(hello, members) is not None
    return is_heard


def _unchecked_reply(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._on_append_reply

    def on_append_reply(self: RaftCore, node: Any, reply: AppendReply) -> None:
        original(self, node, msgspec.structs.replace(reply, term=self._term))

    patch.setitem(RaftCore._HANDLERS, AppendReply, on_append_reply)


def _unchecked_vote(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._on_vote

    def on_vote(self: RaftCore, node: Any, vote: Vote) -> None:
        original(self, node, Vote(self._term))

    patch.setitem(RaftCore._HANDLERS, Vote, on_vote)


def _timer_not_shortened(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_campaign_soon_if_leaderless", lambda self: None)


def _anybody_is_enough(patch: pytest.MonkeyPatch) -> None:
    def expect_leader(self: RaftCore) -> None:
        self._deadline = min(self._deadline, clock.now() + self._campaign_delay_s())

    patch.setattr(RaftCore, "_campaign_soon_if_leaderless", expect_leader)


def _nobody_looks_for_data(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "peers_with_data", lambda self: [])


def _votes_counted_twice(patch: pytest.MonkeyPatch) -> None:
    def on_vote(self: RaftCore, node: Any, vote: Vote) -> None:
        self._SyncObj__onMessageReceived(node, {"type": "response_vote", "term": vote.term})

    patch.setitem(RaftCore._HANDLERS, Vote, on_vote)


def _the_lowest_id_stands_first(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_rank", lambda self: 0)


def _vote_forgotten(patch: pytest.MonkeyPatch) -> None:
    def set_current_term(self: RaftJournal, term: int, vote: str | None) -> None:
        self.wal.set_hard_state(term, None)

    patch.setattr(RaftJournal, "setCurrentTerm", set_current_term)


def _any_term_commits(patch: pytest.MonkeyPatch) -> None:
    def get_entries(self: RaftCore, index: int, count: int) -> list[tuple[bytes, int, int]]:
        return [(b"", index, self._term)]

    patch.setattr(RaftCore, "_SyncObj__getEntries", get_entries)


def _leader_counts_at_once(patch: pytest.MonkeyPatch) -> None:
    all_is_durable(patch)


def _always_truncates(patch: pytest.MonkeyPatch) -> None:
    def append_new(self: RaftCore, node: object, entries: list[Entry]) -> None:
        if entries:
            if entries[0].index <= self.journal.last_index:
                self.journal.truncate(entries[0].index)
            self.journal.extend(entries)

    patch.setattr(RaftCore, "_append_new", append_new)


def _commits_unseen(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._on_append

    def on_append(self: RaftCore, node: Any, message: AppendEntries) -> None:
        original(self, node, message)
        self._commit = max(self._commit, min(message.commit_index, self.journal.last_index))

    patch.setitem(RaftCore._HANDLERS, AppendEntries, on_append)


def _notices_believed(patch: pytest.MonkeyPatch) -> None:
    def on_commit_notice(self: RaftCore, node: Any, notice: CommitNotice) -> bool:
        self._commit = max(self._commit, min(notice.commit_index, self.journal.last_index))
        return True

    patch.setitem(RaftCore._HANDLERS, CommitNotice, on_commit_notice)


def _no_notice_given(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_notify_commit", lambda self, node, progress: None)


def _log_not_compared(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._on_vote_request

    def on_vote_request(self: RaftCore, node: Any, request: VoteRequest) -> None:
        last = self.journal
        request = msgspec.structs.replace(
            request, last_index=last.last_index, last_term=last.last_term
        )
        original(self, node, request)

    patch.setitem(RaftCore._HANDLERS, VoteRequest, on_vote_request)


def _no_answer_to_old_leaders(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._on_append

    def on_append(self: RaftCore, node: Any, message: AppendEntries) -> None:
        if message.term >= self._term:
            original(self, node, message)

    patch.setitem(RaftCore._HANDLERS, AppendEntries, on_append)


def _truncation_unnoticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftJournal, "truncate", lambda self, index: self.wal.truncate(index))


def _questions_counted_from_one(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.__init__

    def init(self: ReadBarrier, core: RaftCore, gate: Gate, token: str) -> None:
        original(self, core, gate, "0")

    patch.setattr(ReadBarrier, "__init__", init)


def _only_the_newest_answer_counts(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.on_reply

    def on_reply(self: ReadBarrier, reply: ReadIndexReply) -> None:
        if reply.request == self._request:
            original(self, reply)

    patch.setattr(ReadBarrier, "on_reply", on_reply)


def _any_answer_counts(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.on_reply

    def on_reply(self: ReadBarrier, reply: ReadIndexReply) -> None:
        original(self, ReadIndexReply(self._request, reply.index))

    patch.setattr(ReadBarrier, "on_reply", on_reply)


def _nobody_is_asked_again(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.poll

    def poll(self: ReadBarrier) -> None:
        if not self._asking:
            original(self)

    patch.setattr(ReadBarrier, "poll", poll)


def _durable_index_stays(patch: pytest.MonkeyPatch) -> None:
    original = Wal.truncate

    def truncate(self: Wal, from_index: int) -> None:
        kept = self.durable_index, self._untouched_index
        original(self, from_index)
        self.durable_index, self._untouched_index = kept

    patch.setattr(Wal, "truncate", truncate)


def _one_node_is_a_majority(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_is_quorum", lambda self, count: count >= 2)


def _only_what_is_known_to_be_committed(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore.read_index

    def read_index(self: RaftCore, answer: Callable[[int | None], None]) -> None:
        noop, self._noop_index = self._noop_index, 0
        original(self, answer)
        self._noop_index = noop

    patch.setattr(RaftCore, "read_index", read_index)


def _only_commits_are_known(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_matching_index", RaftCore.commit_index)


def _nobody_says_so(patch: pytest.MonkeyPatch) -> None:
    original = Gate.post

    def post(self: Gate, peer: str, message: Message) -> bool:
        return isinstance(message, Alive) or original(self, peer, message)

    patch.setattr(Gate, "post", post)


def _nobody_listens(patch: pytest.MonkeyPatch) -> None:
    patch.delitem(RaftCore._HANDLERS, Alive)


def _learners_count_as_voters(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._count_reply

    def count(self: RaftCore, node: Any, progress: Any) -> None:
        original(self, node, progress)
        for voter in self._others if node in self._learners else ():
            self._match[voter] = max(self._match[voter], progress.acked)

    patch.setattr(RaftCore, "_count_reply", count)


def _any_disk_is_seated(patch: pytest.MonkeyPatch) -> None:
    def seat(self: RaftCore) -> None:
        self._counted = set(self._others)

    patch.setattr(RaftCore, "_update_voters", seat)
    patch.setattr(RaftCore, "on_introduced", lambda self, peer, disk_id: None)


def _only_the_newest_list(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Members, "may_be_member", lambda self, node: self.newest.get(node) is not None)


def _learners_are_always_ready(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_is_caught_up", lambda self, peer: True)


def _only(*promises: type[Message]) -> Break:
    return lambda patch: patch.setattr(gate_module, "PROMISES", promises)


RULES: list[tuple[Rule, Break]] = [
    (a_vote_survives_a_power_loss, _vote_forgotten),
    (a_vote_waits_for_its_fsync, _only(AppendReply, VoteRequest)),
    (a_vote_request_waits_for_its_fsync, _only(AppendReply, Vote)),
    (a_gathered_majority_does_not_wait_for_the_timer, _timer_not_shortened),
    (who_led_longest_ago_stands_first, _the_lowest_id_stands_first),
    (a_minority_waits_for_the_timer, _anybody_is_enough),
    (who_has_a_leader_does_not_hurry, _anybody_is_enough),
    (a_cluster_is_not_founded_early_without_a_member, _anybody_is_enough),
    (a_cluster_is_founded_by_all_its_nodes, a_majority_founds),
    (nobody_helps_to_found_a_cluster_beside_data, _nobody_looks_for_data),
    (the_entry_that_founded_the_cluster_is_never_overwritten, _always_truncates),
    (a_voter_counts_once, _votes_counted_twice),
    (a_vote_of_another_term_does_not_count, _unchecked_vote),
    (nobody_votes_for_a_shorter_log, _log_not_compared),
    (an_acknowledgement_of_an_earlier_term_does_not_count, _unchecked_reply),
    (entries_of_earlier_terms_are_not_counted, _any_term_commits),
    (the_leader_counts_after_its_own_fsync, _leader_counts_at_once),
    (a_late_message_does_not_truncate, _always_truncates),
    (a_committed_entry_is_never_overwritten, _always_truncates),
    (a_longer_log_is_not_committed_unseen, _commits_unseen),
    (a_notice_commits_what_is_the_leaders_own, _notices_believed),
    (a_notice_of_an_earlier_leader_does_not_count, _notices_believed),
    (the_leader_gives_notice_of_what_it_committed, _no_notice_given),
    (only_followers_with_subscribers_get_the_notice_at_once, _no_notice_given),
    (what_was_acknowledged_is_not_called_lost, _only_commits_are_known),
    (an_old_leader_is_told_of_its_end, _no_answer_to_old_leaders),
    (an_index_for_a_read_waits_for_a_majority, _one_node_is_a_majority),
    (
        an_index_for_a_read_covers_what_earlier_leaders_committed,
        _only_what_is_known_to_be_committed,
    ),
    (an_entry_in_the_place_of_a_durable_one_is_not_durable, _durable_index_stays),
    (an_answer_to_an_earlier_process_is_not_taken, _questions_counted_from_one),
    (an_answer_counts_also_when_it_was_asked_for_again, _only_the_newest_answer_counts),
    (an_answer_to_those_before_is_not_taken, _any_answer_counts),
    (the_next_leader_is_asked_at_once, _nobody_is_asked_again),
    (a_cold_read_from_before_a_truncation_is_not_used, _truncation_unnoticed),
    (a_follower_that_waits_for_its_disk_says_that_it_is_alive, _nobody_says_so),
    (a_leader_whose_followers_wait_for_their_disks_goes_on, _nobody_listens),
    (a_learner_does_not_count, _learners_count_as_voters),
    (another_disk_under_a_voters_id_does_not_count, _any_disk_is_seated),
    (a_leader_is_heard_that_only_an_uncommitted_list_leaves_out, _only_the_newest_list),
    (a_candidate_is_heard_that_only_an_uncommitted_list_leaves_out, _only_the_newest_list),
    (a_learner_becomes_a_voter_once_it_has_caught_up, _learners_are_always_ready),
]
NAMES = [rule.__name__ for rule, _ in RULES]


@pytest.mark.parametrize("rule", [rule for rule, _ in RULES], ids=NAMES)
def test_raft_rule_holds(rule: Rule, lone: Lone) -> None:
    assert rule(lone)


@pytest.mark.parametrize(("rule", "break_it"), RULES, ids=NAMES)
def test_broken_raft_rule_is_detected(
    rule: Rule, break_it: Break, lone: Lone, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_it(monkeypatch)
    try:
        kept = rule(lone)
    except (AssertionError, ValueError, pytest.fail.Exception):
        kept = False
    assert not kept


def test_hung_disk_holds_one_reply_for_all_heartbeats(lone: Lone) -> None:
    lone.tell("n1", AppendEntries(1, 1, 0, 0, 0, [Entry(COMMAND, 1, 1)]))
    for sequence in range(2, 50):
        lone.tell("n1", AppendEntries(1, sequence, 0, 1, 1, []))
    lone.tell("n1", AppendEntries(1, 50, 0, 7, 1, []))
    assert not lone.take(AppendReply)
    lone.flush()
    replies = [(reply.sequence, reply.success) for _, reply in lone.take(AppendReply)]
    assert replies == [(49, True), (50, False)]


def test_election_waits_for_round_trips_longer_than_its_timeout(lone: Lone) -> None:
    in_flight: list[tuple[float, str, Message]] = []
    while not lone.core.is_leader:
        assert lone.now < FAR_S
        lone.now += 0.01
        lone.core.doTick(0.0)
        lone.flush()
        for peer, sent in lone.sent:
            if isinstance(sent, PreVoteRequest):
                in_flight.append((lone.now + 0.9, peer, PreVoteReply(0, sent.round, granted=True)))
            elif isinstance(sent, VoteRequest):
                in_flight.append((lone.now + 0.9, peer, Vote(sent.term)))
        lone.sent.clear()
        while in_flight and in_flight[0][0] <= lone.now:
            lone.tell(*in_flight.pop(0)[1:])
    assert lone.core.term() == 1
    lone.follow(2, 1, 2)
    lone.now += Timing().election_timeout_s_max
    lone.core.doTick(0.0)
    assert lone.take(PreVoteRequest), "the next failover has the configured timeout"


@pytest.mark.parametrize(("leaderless_s", "expected"), [(LATE_S / 2, [1]), (2 * LATE_S, [None])])
def test_read_index_of_a_slow_leader_counts_after_a_brief_loss_of_it(
    lone: Lone, leaderless_s: float, expected: list[int | None]
) -> None:
    """A leader that pauses for an election timeout would otherwise starve its followers' reads."""
    lone.follow(1, 1)
    barrier, answers = ReadBarrier(lone.core, lone.gate, "00a1b2c3d4e5"), list[int | None]()
    barrier.ask(answers.append)
    ((_, asked),) = lone.take(ReadIndexRequest)
    lone.core.on_disconnected("n1")
    assert lone.core.leader_id() is None
    lone.now += leaderless_s
    barrier.poll()
    barrier.on_reply(ReadIndexReply(asked.request, 1))
    assert answers == expected
