"""Commit marks: the newest committed entry that each disk, this one included, is known to have.

A node states its own mark in its reports, and stores it together with those of its peers. A sound
disk never loses a marked entry. So the marks reveal two faults:

- A disk was rolled back, if a later run of its node begins with a log that ends before the mark.
- A leader lacks committed entries, if it contradicts this node's own mark (`following.py`).

A *run* lasts from one opening of the data folder to the next. `DESIGN.md` has the argument.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from ...storage.wal.wal import Wal
from .messages import CommitMark, Hello, Opening, Refusal

DISKS_MAX = 32
"""Number of other disks whose marks are kept. A node's former disk may come back too."""
NO_MARK = CommitMark("", "", 0, 0)


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    cluster_id: str | None
    own: CommitMark
    peers: list[CommitMark]


class CommitMarks:
    """The marks that a node knows. Before `begin_run`, it must state none of its own."""

    def __init__(self) -> None:
        self.opening: Opening | None = None
        """The start of this run, which its `Hello` states."""
        self.own = NO_MARK
        self._peers: dict[str, CommitMark] = {}
        """The marks by disk id, the most recently reported last."""
        self._stored_cluster_id: str | None = None

    @classmethod
    def decode(cls, payload: bytes) -> CommitMarks:
        """Undo `encode`; any other payload has no marks."""
        marks = cls()
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            stored = msgspec.msgpack.decode(payload, type=_Stored)
            marks.own = stored.own
            marks._peers = {mark.disk_id: mark for mark in stored.peers}
            marks._stored_cluster_id = stored.cluster_id
        return marks

    def encode(self, cluster_id: str | None) -> bytes:
        return msgspec.msgpack.encode(_Stored(cluster_id, self.own, [*self._peers.values()]))

    def begin_run(self, wal: Wal, cluster_id: str | None, disk_id: str, run_id: str) -> None:
        """Begin a run with the recovered log; drop marks of another cluster or own disk id."""
        if (self._stored_cluster_id, self.own.disk_id) != (cluster_id, disk_id):
            self.own = NO_MARK
            self._peers.clear()
        index, term = self.own.raft_index, self.own.term
        if not wal.first_index <= index <= wal.last_index or wal.term_at(index) != term:
            index, term = 0, 0
        self.own = CommitMark(disk_id, run_id, index, term)
        self.opening = Opening(run_id, wal.last_index, wal.last_term)

    # ---- this disk

    def advance(self, wal: Wal, commit_index: int) -> None:
        """Move the own mark to the newest entry that is committed, and cannot leave this disk.

        The term must be durable too. After a power loss, this node could otherwise follow a deposed
        leader, which may replace the entry.
        """
        index = min(commit_index, wal.durable_index)
        if index > self.own.raft_index and wal.durable_term == wal.term:
            self.own = self.own._replace(raft_index=index, term=wal.term_at(index))

    def describe_rollback(self, peer: str, mark: CommitMark) -> str | None:
        """Return what this disk has lost, by the mark for which `peer` refuses it; None if nothing.

        The refused `Hello` may have been a delayed one, of an earlier run.
        """
        if mark.disk_id != self.own.disk_id or self.opening is None:
            return None
        loss = _describe_loss(self.opening, mark)
        return loss and f"{peer} reports that {loss}"

    # ---- other disks

    def record(self, hello: Hello, mark: CommitMark | None) -> None:
        """Record the mark in a report, which arrived on the connection that began with `hello`."""
        if mark is None or mark.disk_id != hello.disk_id:
            return
        known = self._peers.pop(mark.disk_id, mark)
        self._peers[mark.disk_id] = mark if mark.raft_index > known.raft_index else known
        if len(self._peers) > DISKS_MAX:
            del self._peers[next(iter(self._peers))]

    def mark_of(self, disk_id: str) -> CommitMark:
        return self._peers.get(disk_id, NO_MARK)

    def refusal_of(self, hello: Hello) -> Refusal | None:
        """Return the refusal of a node whose disk was rolled back; None for any other."""
        mark = self.mark_of(hello.disk_id)
        loss = hello.opening and _describe_loss(hello.opening, mark)
        if not loss:
            return None
        reason = f"the disk of {hello.node} was rolled back: {loss}"
        return Refusal(reason, is_stranger=False, lost_mark=mark)


def _describe_loss(opening: Opening, mark: CommitMark) -> str | None:
    """Return how a disk's log contradicts its mark; None if it does not.

    A mark says nothing about the beginning of its own run.
    """
    if opening.run_id == mark.run_id:
        return None
    if opening.last_index >= mark.raft_index and opening.last_term >= mark.term:
        return None
    return (
        f"it had the committed entry {mark.raft_index} of term {mark.term}, but started with a log"
        f" that ends at entry {opening.last_index} of term {opening.last_term}"
    )
