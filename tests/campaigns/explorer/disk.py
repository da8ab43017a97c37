"""A model of a data folder and its write-ahead log, in which the schedule ends each fsync.

`tests/replication/raft/test_explorer_models.py` compares it with the real `Wal`.
"""

from __future__ import annotations

from collections.abc import Container
from functools import lru_cache
from typing import NamedTuple

from cute_logger.replication.raft.members import Config, decode_config
from cute_logger.replication.raft.upstream import MEMBERS
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.wal.wal import Entry


class Membership(NamedTuple):
    """A member list in a log."""

    index: int
    config: Config
    voters: dict[str, str | None]
    """The voters' disk ids, by node id."""

    def is_majority(self, disk_ids: Container[str]) -> bool:
        present = [disk_id for disk_id in self.voters.values() if disk_id in disk_ids]
        return 2 * len(present) > len(self.voters)


@lru_cache(maxsize=4096)
def membership_in(entry: Entry) -> Membership:
    config = decode_config(entry.payload[1:])
    return Membership(entry.index, config, config.voters())


class Truncation(NamedTuple):
    from_index: int


class HardState(NamedTuple):
    term: int
    vote: str | None


Change = Entry | Truncation | HardState


class LogState(NamedTuple):
    """A log at an earlier moment. Later entries may follow `last_index` in the list."""

    term: int
    vote: str | None
    entries: list[Entry]
    last_index: int


class Log:
    """A term, a vote and entries.

    It keeps every entry from index 1 on, so that the checks can compare whole logs. Raft's code
    sees only those from `first_index` on.
    """

    def __init__(self) -> None:
        self.term = 0
        self.vote: str | None = None
        self.first_index = 1
        self.replace_entries([])

    def replace_entries(self, entries: list[Entry]) -> None:
        self.entries = entries
        self.last_index = len(entries)
        self.last_term = entries[-1].term if entries else 0
        self.memberships = [
            membership_in(entry) for entry in entries if entry.payload[:1] == MEMBERS
        ]
        self.membership = self.memberships[-1] if self.memberships else None
        """The newest member list, which is in force."""

    def apply(self, change: Change) -> None:
        if type(change) is Entry:
            self.entries.append(change)
            self.last_index = change.index
            self.last_term = change.term
            if change.payload[:1] == MEMBERS:
                self.membership = membership_in(change)
                self.memberships.append(self.membership)
        elif type(change) is Truncation:
            # A new list: the checks keep the old one as the log of a former leader.
            self.replace_entries(self.entries[: change.from_index - 1])
        else:
            self.term, self.vote = change

    def state(self) -> LogState:
        return LogState(self.term, self.vote, self.entries, self.last_index)

    @property
    def end(self) -> tuple[int, int]:
        """The last term and index. Of two logs, the one with the greater end is more up to date."""
        return self.last_term, self.last_index

    def shares(self, entries: list[Entry], count: int) -> bool:
        """Return whether this log and `entries` both begin with the same `count` entries."""
        return count <= self.last_index and self.entries[:count] == entries[:count]


class Disk(Log):
    """The contents of one data folder that survive a power loss."""

    def __init__(self, disk_id: str, *, joins: bool = False) -> None:
        super().__init__()
        self.id = disk_id
        self.joins = joins
        """True if its node starts with `--join`, and so takes no part in a bootstrap."""
        self.checkpoint_index = 0
        self.cluster_id: str | None = None
        self.fence: Succession | None = None
        self.overruled: tuple[str, ...] = ()
        self.commit_marks = b""
        self.before_last_write: LogState | None = None
        """The log before the last complete flush, unless it has changed since."""
        self.is_rolled_back = False
        """True for the copy that a snapshot has brought back, which still has the original's id."""

    def install(self, snapshot: list[Entry]) -> None:
        """Make these entries the checkpoint. A log that lacks the last of them is dropped."""
        self.checkpoint_index = len(snapshot)
        self.before_last_write = None
        if not self.shares(snapshot, len(snapshot)):
            self.replace_entries(list(snapshot))
            self.first_index = len(snapshot) + 1


class MemoryWal(Log):
    """The part of `Wal` that Raft uses. Changes reach the disk in order, one flush at a time.

    Every entry counts as `entry_bytes` large, so that short logs reach the real limits on bytes.
    With `is_cold`, durable entries are not in memory, and have to be loaded.
    """

    def __init__(self, disk: Disk, *, entry_bytes: int, is_cold: bool) -> None:
        self.term = disk.term
        self.vote = disk.vote
        self.first_index = disk.first_index
        self.replace_entries(list(disk.entries))
        self.lsn = 0
        self.durable_lsn = 0
        self.durable_index = self.last_index
        self.durable_term = self.term
        self.pending_bytes = 0
        self.buffered: list[Change] = []
        self.in_flight: list[Change] = []
        """The changes of the flush that is running."""
        self._flush_index = 0
        """The index up to which the running flush makes the current entries durable."""
        self._entry_bytes = entry_bytes
        self._is_cold = is_cold

    def append(self, index: int, term: int, payload: bytes) -> None:
        if index != self.last_index + 1:
            raise ValueError(f"entry {index} does not follow entry {self.last_index}")
        self.write(Entry(payload, index, term))

    def truncate(self, from_index: int) -> None:
        if not self.first_index <= from_index <= self.last_index:
            raise ValueError(f"cannot truncate from {from_index}")
        self.write(Truncation(from_index))
        self.durable_index = min(self.durable_index, self.last_index)
        self._flush_index = min(self._flush_index, self.last_index)

    def set_hard_state(self, term: int, vote: str | None) -> None:
        self.write(HardState(term, vote))

    def write(self, change: Change) -> None:
        self.apply(change)
        self.buffered.append(change)
        self.lsn += 1

    def begin_flush(self) -> None:
        if self.buffered and not self.in_flight:
            self.in_flight = self.buffered
            self.buffered = []
            self._flush_index = self.last_index

    def end_flush(self) -> None:
        """Record that the changes in flight are on the disk."""
        self.durable_lsn += len(self.in_flight)
        for change in self.in_flight:
            if type(change) is HardState:
                self.durable_term = change.term
        self.durable_index = max(self.durable_index, self._flush_index)
        self.in_flight = []

    def forget_through(self, index: int) -> None:
        self.first_index = max(self.first_index, index + 1)

    def term_at(self, index: int) -> int:
        if not self.first_index - 1 <= index <= self.last_index:
            raise ValueError(f"index {index} is outside of the log")
        return self.entries[index - 1].term if index else 0

    def read(self, start: int, bytes_max: int, end: int | None = None) -> list[Entry] | None:
        entries = self.read_from_disk(start, bytes_max, end)
        if entries and self._is_cold and start <= self.durable_index:
            return None
        return entries

    def read_from_disk(self, start: int, bytes_max: int, end: int | None = None) -> list[Entry]:
        if start < self.first_index:
            raise ValueError(f"entry {start} was removed")
        stop = start + max(1, bytes_max // self._entry_bytes)
        if end is not None:
            stop = min(stop, end)
        return self.entries[start - 1 : max(start, stop) - 1]

    def bytes_between(self, low: int, high: int) -> int:
        count = min(high, self.last_index) - max(low, self.first_index - 1)
        return max(0, count) * self._entry_bytes
