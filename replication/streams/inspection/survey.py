"""The extent of a stopped node's data: the state after the last entry of its log.

The whole log after the checkpoint is applied in memory, including entries that may not have reached
a majority. Nothing on the disk is changed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cute_logger.storage.folder import checkpoint
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.inspection.wal_scan import WalScan
from cute_logger.storage.log.state import LogState
from cute_logger.storage.wal.frame import FrameKind, WalFrame
from cute_logger.storage.wal.wal import Entry

from ...config import Address
from ...raft.members import decode_config
from ...raft.upstream import COMMAND, MEMBERS
from ...state import sections as snapshot
from ...state.batch_cache import BatchCache
from ...state.machine import StateMachine
from ...state.stream import Stream
from ..disk.given_up import GivenUp, given_up_in


@dataclass(frozen=True, slots=True)
class StreamExtent:
    log_start_offset: int
    next_offset: int
    records: int
    last_timestamp: int | None
    """Timestamp of the newest append, ms since the epoch; None if there never was one."""


@dataclass(frozen=True, slots=True)
class Survey:
    path: str
    node: str | None
    cluster_id: str | None
    last_index: int
    last_term: int
    streams: dict[str, StreamExtent]
    damage: str | None
    """The first damage found, if any; the other fields describe the data that is readable."""
    newest_record_at: int | None
    """Time of the newest append to any stream, ms since the epoch; None if there was none."""
    members: dict[str, Address]
    """Raft addresses by node id."""
    voters: list[str]
    unwritten_bytes: int
    """Size of the batches that are only in the WAL, after the checkpoint."""

    @property
    def reach(self) -> tuple[int, int]:
        """The last term and Raft index: a sort key by which the greater log is more up to date."""
        return self.last_term, self.last_index


def survey(folder: StoppedFolder) -> Survey:
    """Summarize the data in a stopped node's folder. Raises StorageError, OSError.

    Blocks, and holds the WAL entries after the checkpoint in memory.
    """
    damages = [str(finding.reason) for finding in folder.findings if finding.is_damage]
    machine = last_state(folder, damages)
    members = machine.members.members if machine.members is not None else ()
    return Survey(
        folder.path,
        folder.mark.id if folder.mark is not None else None,
        machine.cluster_id,
        machine.applied_index,
        machine.applied_term,
        extents(machine, given_up_in(folder, machine.cluster_id)),
        damages[0] if damages else None,
        max(filter(None, (each.last_timestamp for each in machine.streams.values())), default=None),
        {member.id: member.address for member in members},
        [member.id for member in members if member.is_voter],
        machine.backlog.unwritten_bytes,
    )


def checkpointed_state(folder: StoppedFolder) -> tuple[StateMachine, dict[int, LogState]]:
    """Return the checkpoint's state, and its segments by stream id. Blocks; raises StorageError."""
    machine, path = StateMachine(BatchCache(0), 0), checkpoint.path_in(folder.path)
    if not folder.files.exists(path):
        return machine, {}
    return machine, snapshot.restore(checkpoint.read(folder.files, path), machine)


def last_state(folder: StoppedFolder, damages: list[str]) -> StateMachine:
    """Return the state at the end of the log, and add the log's damage to `damages`.

    Blocks; raises StorageError, OSError.
    """
    machine, _ = checkpointed_state(folder)
    for entry in log_after_checkpoint(folder, machine.applied_index, damages):
        replay(machine, entry)
        machine.backlog.take_unwritten()
    return machine


def extents(machine: StateMachine, given_up: GivenUp | None = None) -> dict[str, StreamExtent]:
    given_up = given_up or GivenUp()
    streams = sorted(machine.streams.items())
    return {name: _extent(stream, given_up.start_of(stream)) for name, stream in streams}


def _extent(stream: Stream, start: int) -> StreamExtent:
    records = min(stream.segments.count, stream.next_offset - start)
    return StreamExtent(start, stream.next_offset, records, stream.last_timestamp)


def replay(machine: StateMachine, entry: Entry) -> None:
    """Apply one more entry, as if it were known to be committed."""
    payload = memoryview(entry.payload)
    if payload[:1] == MEMBERS:
        machine.apply_membership(entry.index, decode_config(payload[1:]))
    command = payload[1:] if payload[:1] == COMMAND else None
    machine.apply(entry.index, entry.term, command)


def log_after_checkpoint(
    folder: StoppedFolder, applied_index: int, damages: list[str]
) -> list[Entry]:
    """Return the entries after the checkpoint, without those that were truncated."""
    entries = scan_log(
        folder, applied_index, damages, lambda frame: Entry(frame.payload, frame.index, frame.term)
    )
    last = applied_index
    while last + 1 in entries:
        last += 1
    return [entries[index] for index in range(applied_index + 1, last + 1)]


def scan_log[T](
    folder: StoppedFolder, after: int, damages: list[str], convert: Callable[[WalFrame], T]
) -> dict[int, T]:
    """Convert each readable entry after Raft index `after` that was not truncated. Blocks."""
    entries: dict[int, T] = {}
    for found in WalScan(folder.files, folder.wal_folder).run():
        if isinstance(found, Finding):
            if found.is_damage:
                damages.append(f"{folder.relative(found.path)}: {found.reason}")
            continue
        frame = found.frame
        if frame.kind == FrameKind.ENTRY and frame.index > after:
            entries[frame.index] = convert(frame)
        elif frame.kind == FrameKind.TRUNCATE:
            for index in range(frame.index, max(entries, default=0) + 1):
                entries.pop(index, None)
        elif frame.kind == FrameKind.RESET:
            entries.clear()
    return entries
