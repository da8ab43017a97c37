"""ReadIndex: linearizable reads without writing to the log (Ongaro's thesis, section 6.4).

A read records the commit index and the newest message sequence, and waits for a round of
heartbeats: once a majority has replied to messages newer than that in the same term, no other
leader can have acknowledged anything before the read began. All reads that wait share one round. No
clock is trusted. `DESIGN.md` says when a follower's read needs no round.
"""

from __future__ import annotations

from collections.abc import Callable

OnReadIndex = Callable[["int | None"], None]


class ReadGate:
    """The pending reads of one term as leader. Their callbacks must not raise."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int, OnReadIndex]] = []
        self._round: int | None = None
        """The sequence number of the first message of the latest heartbeat round, or None."""

    def add(self, index: int, sequence: int, callback: OnReadIndex) -> None:
        """Wait for replies to messages newer than `sequence`, then call `callback` with `index`."""
        self.waiting.append((index, sequence, callback))

    def start_round(self, sequence: int) -> bool:
        """Return whether the waiting reads need a new heartbeat round; the caller must send it."""
        newest = self.waiting[-1][1]
        if self._round is not None and newest < self._round:
            return False
        self._round = sequence + 1
        return True

    def check(self, echoed: Callable[[int], int], quorum: Callable[[int], bool]) -> None:
        """Complete the reads for which a majority has confirmed this node's leadership.

        `echoed(s)` is the number of nodes that replied to a message after sequence number `s`.
        """
        done = 0
        for _, sequence, _ in self.waiting:
            if not quorum(echoed(sequence)):
                break
            done += 1
        completed, self.waiting = self.waiting[:done], self.waiting[done:]
        for index, _, callback in completed:
            callback(index)

    def fail(self) -> None:
        """Complete all reads with None: a round is valid only for one term as leader."""
        waiting, self.waiting, self._round = self.waiting, [], None
        for _, _, callback in waiting:
            callback(None)
