"""A leader's bookkeeping: followers' progress, the snapshot on offer, a hand-over."""

from __future__ import annotations

from dataclasses import dataclass

from pysyncobj.node import Node


@dataclass(slots=True)
class Progress:
    """The leader's record of one follower."""

    acked: int = 0
    """Raft index up to which the follower's log matches and is durable."""
    sequence: int = 0
    """Number of the newest message that the follower has answered."""
    rewound_at: int = -1
    """Newest message number at the last rewind; rejections up to it are dealt with."""
    told_commit: int = 0
    """Newest commit index sent to the follower."""
    is_short: bool = False
    """True if the follower's disk is below its reserve."""
    is_full: bool = False
    """True if the follower's disk is full: it gets heartbeats only."""


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """Raft index, term and checkpoint size of the snapshot that a leader can offer."""

    index: int
    term: int
    size: int


@dataclass(slots=True)
class HandOver:
    """Leadership on its way to another node; no proposals are taken meanwhile."""

    target: Node
    until: float
    sent: bool = False
