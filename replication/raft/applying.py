"""The rule for all servers: apply committed entries to the state machine, in order."""

from __future__ import annotations

import sys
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
_NO_LIMIT = sys.maxsize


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
        self._index_max = _NO_LIMIT
        """The Raft index at which apply waits for the fsync of a new term."""
        self.awaited_position: int | None = None
        """The log sequence number of that term's write, until it is durable."""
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

    def on_new_term(self) -> None:
        """Apply no further commits until the new term is durable, if this node serves reads.

        After a power loss it could otherwise return to a deposed leader, and serve less. No entry
        of the new term waits longer for that, since it is written after the term.
        """
        if self.synced:
            self._index_max = min(self._index_max, self._raft.commit_index)
            self.awaited_position = self._wal.lsn

    def on_durable(self) -> None:
        """Resume if the fsync that has just ended includes the new term."""
        if self.awaited_position is not None and self.awaited_position <= self._wal.durable_lsn:
            self.awaited_position = None
            self._index_max = _NO_LIMIT

    def has_work(self) -> bool:
        """Return whether a committed, durable entry waits to be applied."""
        limit = min(self._raft.commit_index, self._wal.durable_index, self._index_max)
        return self.applied_index < limit

    def apply_committed(self) -> None:
        """Apply entries that are committed and durable here, up to `APPLY_BYTES` and `APPLY_S`."""
        limit = min(self._raft.commit_index, self._wal.durable_index, self._index_max)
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
