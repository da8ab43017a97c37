"""A leader's record of its followers, and what it concludes from their replies."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...common.health.leadership import majority_has_room
from ..runtime import clock
from .context import RaftContext
from .members import Config
from .upstream import Peer

CAUGHT_UP_BYTES = 256 << 10
"""The most log bytes that a node may lag and still be promoted to voter or chosen as successor."""


@dataclass(slots=True)
class CatchUpRate:
    """A token bucket for a follower that catches up from the log.

    New entries fill it too: the limit is on how fast the gap closes, so it closes under any load.
    """

    credit_bytes: float = 0.0
    at: float = float("-inf")
    last_index: int = 0
    """The leader's last log index when the bucket was last refilled."""


@dataclass(slots=True)
class CatchUpRound:
    """A learner's catch-up round, which ends at the leader's last index as of its start.

    See Ongaro's thesis, section 4.2.1.
    """

    end_index: int = 0
    began_at: float = float("-inf")
    previous_s: float = float("inf")
    """The duration of the previous round, in seconds."""


@dataclass(slots=True)
class Progress:
    """The leader's record of one follower."""

    next_index: int
    """Raft index of the next entry to send: the paper's nextIndex."""
    acked: int = 0
    """Raft index up to which the follower's log matches and is durable: its matchIndex."""
    sequence: int = 0
    """Number of the newest message that the follower has replied to."""
    confirmed: int = 0
    """Number of the newest heartbeat that the follower has confirmed with an `Alive`.

    It proves the follower's term, but nothing about its disk, so it counts only for reads.
    """
    rewound_at: int = -1
    """The last message sequence number when the next index was last moved back.

    Rejections of messages up to this number are already handled.
    """
    notified_commit: int = 0
    """Newest commit index sent to the follower."""
    has_subscribers: bool = False
    """True if the follower gets each `CommitNotice` without delay."""
    is_short: bool = False
    """True if the follower's disk is below its reserve."""
    is_full: bool = False
    """True if the follower's disk is full: it gets entries only while no majority has space."""
    is_critical: bool = False
    """True if the follower's disk has space left only for the commands that free space."""
    kept_up_at: float = float("-inf")
    """Time at which the follower last acknowledged new entries, or the whole log."""
    sent_at: float = float("-inf")
    """Time at which entries were last sent to the follower."""
    pace: CatchUpRate = field(default_factory=CatchUpRate)
    round: CatchUpRound = field(default_factory=CatchUpRound)


class Tracker:
    """The `Progress` of every other member, for one term of leadership."""

    def __init__(self, context: RaftContext) -> None:
        self._context = context
        self._raft = context.raft
        self._journal = context.journal
        self._wal = context.journal.wal
        self._members = context.members
        self._roster = context.roster
        self.progress: dict[Peer, Progress] = {}
        """Voters come first, and so are sent to first: appends wait for them."""

    def match_roster(self) -> None:
        """Add and remove `Progress` records so that they match the current membership."""
        followers = self._roster.voters | self._roster.learners
        for node in followers - set(self.progress):
            self.progress[node] = Progress(next_index=self._wal.last_index + 1)
            self._raft.responded_at[node] = clock.now()
        for node in set(self.progress) - followers:
            del self.progress[node]
        in_order = sorted(self.progress.items(), key=lambda item: item[0] in self._roster.learners)
        self.progress = dict(in_order)

    # ---- one follower

    def is_caught_up(self, peer: str) -> bool:
        progress = self.progress.get(self._roster.peers[peer])
        if progress is None or progress.acked < self._members.index:
            return False
        missing = self._journal.bytes_between(progress.acked, self._wal.last_index)
        return missing <= CAUGHT_UP_BYTES

    def may_be_promoted(self, peer: str) -> bool:
        """Return whether a learner has caught up, or its catch-up rounds are short enough.

        A remote learner always lags, so rounds below the minimum election timeout also qualify.
        """
        if self._context.holds_promotion(peer):
            return False
        if self.is_caught_up(peer):
            return True
        progress = self.progress.get(self._roster.peers[peer])
        if progress is None or progress.acked < self._members.index:
            return False
        taken_s = max(progress.round.previous_s, clock.now() - progress.round.began_at)
        return taken_s < self._context.timing.election_timeout_s_min

    def is_needed(self, node: Peer) -> bool:
        """Return whether commits depend on `node` because too few other voters keep up.

        A voter whose disk is full or hangs does not keep up, although it still replies and may
        have all committed entries.
        """
        if node not in self._roster.counted:
            return False
        horizon = clock.now() - self._context.timing.election_timeout_s_min
        peers = (self._roster.counted & self._roster.connected) - {node}
        others = (self.progress[other] for other in peers)
        able = sum(
            progress.kept_up_at > horizon
            and progress.acked >= self._raft.commit_index
            and not progress.is_full
            for progress in others
        )
        return not self._roster.is_quorum(1 + able)

    # ---- majorities

    def count_replied(self, sequence: int) -> int:
        """Count the voters, this one included, that confirmed the term after message `sequence`."""
        voters = (self.progress[node] for node in self._roster.counted)
        return 1 + sum(voter.sequence > sequence or voter.confirmed > sequence for voter in voters)

    def all_replied(self, sequence: int) -> bool:
        """Return whether every other member has replied to a message newer than `sequence`."""
        return all(progress.sequence > sequence for progress in self.progress.values())

    def majority_has_room(self) -> bool:
        """Return whether a majority could store an append without touching its disk reserve."""
        connected = [self.progress[node] for node in self._roster.voters & self._roster.connected]
        absent = [self.progress[node] for node in self._roster.voters - self._roster.connected]
        return majority_has_room(connected, absent, is_leader_short=self._context.disk.is_short)

    def needs_critical_disk(self) -> bool:
        """Return whether a commit depends on a follower whose disk is critical."""
        connected = [self.progress[node] for node in self._roster.voters & self._roster.connected]
        critical = sum(progress.is_critical for progress in connected)
        return critical > 0 and not self._roster.is_quorum(1 + len(connected) - critical)

    def all_have(self, index: int) -> bool:
        """Return whether every other member has acknowledged the log up to `index`."""
        return all(progress.acked >= index for progress in self.progress.values())

    def all_notified(self) -> bool:
        """Return whether every other member has been sent the current commit index."""
        commit = self._raft.commit_index
        return all(progress.notified_commit >= commit for progress in self.progress.values())

    def majority_heard_at(self) -> float:
        """Return the latest time since which a majority, this node included, was heard from."""
        times = [self._raft.responded_at.get(node, 0.0) for node in self._roster.voters]
        times.append(clock.now())
        return sorted(times)[(len(times) - 1) // 2]

    def has_majority(self, config: Config) -> bool:
        """Return whether enough of the voters in `config` have responded recently to commit."""
        horizon = clock.now() - self._context.timing.check_quorum_s
        voters = config.voters()
        alive = {
            node.id for node in self._roster.counted if self._raft.responded_at[node] > horizon
        }
        return 2 * (1 + len(alive & voters.keys())) > len(voters)

    def awaits_replies(self, config: Config, sequence: int) -> bool:
        """Return whether `config` drops a voter, and the rest have yet to prove their majority.

        Only replies to messages after `sequence` prove it: a voter that has just crashed still
        counts as recently heard. Once it no longer does, `change_members` refuses `config`.
        """
        voters = config.voters()
        if len(voters) >= len(self._members.newest.voters()) or not self.has_majority(config):
            return False
        replied = {
            node.id for node in self._roster.counted if self.progress[node].sequence > sequence
        }
        return 2 * (1 + len(replied & voters.keys())) <= len(voters)
