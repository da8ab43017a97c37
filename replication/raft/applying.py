"""The rule for all servers: apply committed entries to the state machine, in order."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from ...storage.wal.wal import Entry
from ..runtime import clock
from .context import RaftContext
from .fatal import Fatal
from .members import Config, decode_config
from .upstream import COMMAND, MEMBERS

APPLY_BYTES = 4 << 20
"""Maximum bytes of entries applied in one iteration of the event loop."""
APPLY_S = 0.04
"""Time after which applying pauses until the next iteration: small commands are slow per byte."""


class Machine(Protocol):
    """The state machine. `apply` is total and deterministic; if it raises, the node stops."""

    @property
    def applied_index(self) -> int: ...
    def ready(self) -> bool:
        """Return False while too many applied bytes wait for the disk."""

    def apply(self, index: int, term: int, command: memoryview | None) -> Any:
        """Apply a committed entry and return its result.

        `command` is None for no-op and membership entries.
        """

    def apply_membership(self, index: int, config: Config) -> None:
        """Apply the membership `config`; `apply` is called next for its entry at `index`."""


class Applier:
    """Owns the applied index, which passes neither the commit index nor the durable index.

    `on_applied(index, result)` is called for each entry.
    """

    def __init__(
        self, context: RaftContext, machine: Machine, on_applied: Callable[[int, Any], None]
    ) -> None:
        self._raft = context.raft
        self._journal = context.journal
        self._wal = context.journal.wal
        self._members = context.members
        self._machine = machine
        self._on_applied = on_applied
        self._next_entries = deque[Entry]()
        """The rest of the last read of the journal. They are committed, so they cannot change."""
        self.applied_index = machine.applied_index
        self.applied_bytes = 0
        """Size of the entries that were applied since the start."""
        self.backlog = False
        """True if committed entries remain to be applied in the next event loop iteration."""
        self.synced = False
        """True once everything that was committed before this node started is applied."""
        self.synced_index_min = 0
        """A committed Raft index that must be applied too before this node is `synced`."""
        if self.applied_index < self._journal.base_index:
            raise Fatal(
                f"log gap: applied up to index {self.applied_index},"
                f" but the log begins after {self._journal.base_index}"
            )

    def has_work(self) -> bool:
        """Return whether a committed, durable entry waits to be applied."""
        if self.applied_index >= self._raft.commit_index:
            return False  # the usual case, without a further call
        return self.applied_index < self._limit()

    def _limit(self) -> int:
        """Return the Raft index up to which entries may be applied now.

        A node that serves reads waits until the term in which it learned of a commit is durable.
        Otherwise a power loss could return it to a deposed leader, with which it would serve less.
        """
        raft = self._raft
        commit = raft.commit_index_of_durable_term() if self.synced else raft.commit_index
        return min(commit, self._wal.durable_index)

    def apply_committed(self) -> None:
        """Apply entries that are committed and durable here, up to `APPLY_BYTES` and `APPLY_S`."""
        limit = self._limit()
        entries = self._next_entries
        budget = APPLY_BYTES
        pause_at = clock.now() + APPLY_S
        while self.applied_index < limit and budget > 0 and self._machine.ready():
            if not entries:
                entries += self._journal.read(self.applied_index + 1, budget, limit + 1) or ()
            if not entries:
                break
            while entries:
                entry = entries.popleft()
                self._apply(entry)
                budget -= len(entry.payload)
                if entry.index < limit and clock.now() >= pause_at:
                    self.backlog = True
                    return
        self.backlog = self.applied_index < limit and budget <= 0

    def _apply(self, entry: Entry) -> None:
        payload = entry.payload
        command = memoryview(payload)[1:] if payload[:1] == COMMAND else None
        if payload[:1] == MEMBERS:
            self._machine.apply_membership(entry.index, decode_config(payload[1:]))
            self._members.mark_applied(entry.index)
        result = self._machine.apply(entry.index, entry.term, command)
        self.applied_index = entry.index
        self.applied_bytes += len(payload)
        self._on_applied(entry.index, result)
