"""A leader's bookkeeping: followers' progress, the snapshot on offer, a leadership transfer."""

from __future__ import annotations

from dataclasses import dataclass, field

from .upstream import Peer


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

    acked: int = 0
    """Raft index up to which the follower's log matches and is durable."""
    sequence: int = 0
    """Number of the newest message that the follower has replied to."""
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
    """True if the follower's disk is full: it gets heartbeats only."""
    kept_up_at: float = float("-inf")
    """Time at which the follower last acknowledged new entries, or the whole log."""
    sent_at: float = float("-inf")
    """Time at which entries were last sent to the follower."""
    pace: CatchUpRate = field(default_factory=CatchUpRate)
    round: CatchUpRound = field(default_factory=CatchUpRound)


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """Raft index, term and checkpoint size of the snapshot that a leader can offer."""

    index: int
    term: int
    size: int


@dataclass(slots=True)
class LeadershipTransfer:
    """A leadership transfer in progress; no proposals are accepted meanwhile."""

    target: Peer
    until: float
    sent: bool = False
