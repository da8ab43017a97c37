"""The snapshot offers that pass between Raft and the engine, which pins and fetches snapshots."""

from __future__ import annotations

from dataclasses import dataclass

from .messages import SnapshotOffer


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """Raft index, term and checkpoint size of the snapshot that a leader can offer."""

    index: int
    term: int
    size: int


class SnapshotOffers:
    """The snapshot that this node offers as a leader, and the offer that it got as a follower."""

    def __init__(self) -> None:
        self.available: SnapshotMark | None = None
        """The snapshot for followers that need entries from before the log's start."""
        self.is_log_sufficient = False
        """True if this follower's log has matched a leader's message since the last offer."""
        self._is_requested = False
        self._received: tuple[str, SnapshotOffer] | None = None

    def request(self) -> None:
        """Record that a follower needs a snapshot."""
        self._is_requested = True

    def take_request(self) -> bool:
        """Return whether a follower has needed a snapshot since the last call."""
        is_requested = self._is_requested
        self._is_requested = False
        return is_requested

    def offer(self, snapshot: SnapshotMark) -> None:
        self.available = snapshot

    def withdraw(self) -> None:
        self.available = None

    def receive(self, leader: str, offer: SnapshotOffer) -> None:
        self.is_log_sufficient = False
        self._received = (leader, offer)

    def take_received(self) -> tuple[str, SnapshotOffer] | None:
        """Return the newest offer since the last call, with its sender's id."""
        received = self._received
        self._received = None
        return received

    def discard_received(self, peer: str) -> None:
        """Drop the waiting offer if `peer` sent it."""
        if self._received is not None and self._received[0] == peer:
            self._received = None
