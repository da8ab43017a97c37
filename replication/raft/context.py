"""The state that the parts of a Raft node share, in every role and term."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from ..config import Timing
from .gate import Gate
from .journal import RaftJournal
from .members import Members
from .roster import Roster
from .snapshot_offers import SnapshotOffers
from .upstream import SyncObjAdapter


@dataclass(slots=True)
class DiskState:
    """The free space of this node's disk."""

    is_short: bool = False
    """True below the reserve. The leader accepts appends only while a majority has space."""
    is_full: bool = False
    """True far below the reserve. The leader then sends entries only if no majority has space."""
    is_critical: bool = False
    """True if a full disk has space left only for the commands that free space."""
    entry_room_bytes: float = 0.0
    """The bytes of entries that this node still accepts while `is_full`."""


@dataclass(slots=True)
class RaftContext:
    """The state and the services that `RaftCore` gives to its parts."""

    raft: SyncObjAdapter
    """The term, the vote, the role and the commit index."""
    journal: RaftJournal
    gate: Gate
    members: Members
    roster: Roster
    timing: Timing
    catchup_bytes_per_s: float
    """Rate at which a follower that is not needed for commits may catch up."""
    disk: DiskState = field(default_factory=DiskState)
    snapshots: SnapshotOffers = field(default_factory=SnapshotOffers)
    slow_peers: Collection[str] = ()
    """The voters that become the successor only if no other can."""
    unelectable_peers: Collection[str] = ()
    """The voters that hear no majority."""
    holds_promotion: Callable[[str], bool] = lambda learner: False
    """A check for a learner that must not be promoted now, even if it has caught up."""
    sequence: int = 0
    """Number of the newest message that expects a reply. Replies echo it."""
