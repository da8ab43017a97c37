"""Forced recovery: a new cluster from one stopped node's data, when a majority is permanently lost
or the data comes from a backup.

The whole log counts as committed, whether or not a majority had it. The resulting state goes into a
new checkpoint, which replaces the old one by a rename, as any checkpoint does: before the rename
the folder belongs to the old cluster, after it to the new one. The new cluster has a different id,
so it refuses nodes with data of the old one. At first this node is the only voter; the others join
with empty disks, and programs are served once a majority has. Unless it is a rehearsal or restored
from a backup, it fences the old cluster (`raft/fence.py`), and keeps dialling the voters that it
leaves out (`transport/former_voters.py`).
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, dataclass

import msgspec

from ....common.units import approx_size
from ....storage.batches.record import Record, encode_records
from ....storage.errors import StorageError
from ....storage.filesystem import OS_FILES, FileSystem, replace_atomically
from ....storage.folder import checkpoint
from ....storage.folder.data_folder import NODE_NAME
from ....storage.folder.node_mark import TERM_RUNS_MAX, Succession
from ....storage.inspection.stopped_folder import StoppedFolder
from ... import levels
from ...config import Address, ReplicaConfig
from ...raft.members import (
    Config,
    bootstrap_members,
    with_former_voters,
    with_succession,
    with_wait_for_voters,
)
from ...state.commands import AppendBatch, Command, CreateStream, TrimStream, encode_commands
from ...state.idempotency_keys import body_digest
from ...state.machine import StateMachine
from ...state.sections import Snapshot
from ...streams.inspection.survey import StreamExtent, Survey, extents, replay, survey
from ..health.clocks import wall_time_of
from ..health.rollbacks import disk_id_known_to
from .job_delays import correct_delays
from .startup import Recovered, open_folder, recover

EVENTS = "_recoveries"
"""Name of the system stream that has one record for each forced recovery or restore."""
_COPY_BYTES = 1 << 20
_READ_BYTES = 1 << 20
GIVEN_SINCE = 1_000_000
"""Number of producer ids and lease ids that a recovered cluster skips.

The old cluster may have issued up to this many after the recovered state.
"""
WRITE_BYTES = 16 << 20
"""Size of the unwritten batches at which `apply_all` writes them to the streams' files."""
_SPARE_BYTES = 1 << 20
_STREAM_BYTES = 16 << 10
"""Disk space reserved per stream for its folder and partly filled blocks."""


class NoSpace(StorageError):
    """The disk has too little free space for the recovery."""


class NotConfirmed(StorageError):
    """The folder belongs to a cluster other than the one named, or is incomplete."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """The record of a recovery, as JSON in the stream `_recoveries`."""

    node: str
    old_cluster_id: str | None
    new_cluster_id: str
    last_index: int
    """Last Raft index of the old cluster that this node had."""
    last_term: int
    streams: dict[str, StreamExtent]
    """Extent of each stream at that Raft index. Records acknowledged after it are lost."""
    timestamp: int
    """Time of the recovery, ms since the epoch."""
    kept_in: str
    """Folder inside the data folder with the old checkpoint and log, or the backup's address."""
    fences: bool = False
    """True if nodes of the old cluster stop serving when they contact the new cluster."""
    shared_index: int = 0
    """Raft index up to which no record of the copied log is missing."""
    committed_index: int = 0
    """Raft index up to which the copied log is known to be committed; 0 up to version 0.3.0."""
    awaits_voters: bool = False
    """True if the new cluster serves programs only once a majority of its voters has joined."""

    def shared_until(self, term: int | None) -> int:
        """Return the last Raft index shared with an old node that had applied up to `term`.

        The leader of a later term may have replaced the entries that were not committed.
        """
        is_same_log = term is not None and term <= self.last_term
        return self.shared_index if is_same_log else self.committed_index


def force(
    path: str,
    node: str,
    cluster: Mapping[str, Address],
    confirmed: str,
    *,
    is_rehearsal: bool = False,
    check: Callable[[Survey], None] | None = None,
    files: FileSystem = OS_FILES,
) -> Recovery:
    """Make the data of `node` in the folder `path` a new cluster of the nodes in `cluster`.

    `confirmed` is the old cluster's id. `check` is called before anything changes, and may raise.
    Blocks. Raises NotConfirmed, NoSpace, StorageError, OSError: the folder then still belongs to
    the old cluster, and the call may be repeated.
    """
    # Check first that this is a data folder: opening it for a node would make one of any folder.
    with StoppedFolder.open(path, files) as stopped:
        found = survey(stopped)
        if found.cluster_id == confirmed:
            if check is not None:
                check(found)
            _check_space(stopped, found)
        elif found.cluster_id is not None:
            # Opening the folder for a node would remove files that an undo still needs.
            raise _other_cluster(path, found.cluster_id, confirmed)
    config = ReplicaConfig(id=node, data=path, raft_address=cluster[node], peers={})
    with closing(open_folder(config, files)) as recovered:
        old_id = recovered.members.cluster_id
        if recovered.folder.is_repairing:
            raise NotConfirmed(f"{path} is incomplete: its damaged data was set aside")
        if old_id != confirmed:
            raise _other_cluster(path, old_id, confirmed)
        kept_in = f"replaced-{old_id}"
        _back_up_files(files, recovered, kept_in)
        committed = recovered.machine.applied_index
        apply_all(recovered)
        return rebootstrap(
            recovered, cluster, kept_in, fences=not is_rehearsal, committed=committed, files=files
        )


def _other_cluster(path: str, cluster_id: str | None, confirmed: str) -> NotConfirmed:
    has = "no readable cluster id" if cluster_id is None else f"data of cluster {cluster_id}"
    return NotConfirmed(f"{path} has {has}, expected {confirmed}")


def rebootstrap(
    recovered: Recovered,
    cluster: Mapping[str, Address],
    kept_in: str,
    *,
    fences: bool = False,
    state_ms: int | None = None,
    shared: int | None = None,
    committed: int | None = None,
    files: FileSystem = OS_FILES,
) -> Recovery:
    """Bootstrap a new cluster from the folder's applied state. Blocks; raises OSError.

    `kept_in`: where the old cluster's data can still be found. `fences`: the new cluster stops the
    old one, if that is at feature level 6 or above. `state_ms`: the state's wall time, if known.
    `shared` and `committed` are the Raft indexes in `Recovery`, if below the applied one.
    """
    machine, folder = recovered.machine, recovered.folder
    shared = machine.applied_index if shared is None else shared
    before = machine.members or Config(())
    members = with_wait_for_voters(
        bootstrap_members(before, cluster, folder.node_id, folder.disk_id),
        is_wanted=machine.feature_level >= levels.AWAITED_VOTERS,
    )
    done = Recovery(
        folder.node_id,
        machine.cluster_id,
        secrets.token_hex(16),
        machine.applied_index,
        machine.applied_term,
        extents(machine, recovered.stream_files.given_up),
        time.time_ns() // 1_000_000,
        kept_in,
        fences and machine.feature_level >= levels.FENCING,
        shared,
        shared if committed is None else committed,
        members.awaits_voters,
    )
    write_applied(recovered)
    state_ms = wall_time_of(machine) if state_ms is None else state_ms
    correct_delays(machine, recovered.stream_files, state_ms, done.timestamp)
    _bootstrap(recovered, members, done)
    _save_checkpoint(recovered, files)
    folder.keep_cluster_id(done.new_cluster_id)
    return done


def recover_at_startup(config: ReplicaConfig, files: FileSystem) -> Recovered:
    """Like `recover`; at a new cluster's first start, also correct job delays for the wait.

    The correction counts as an entry, so it is made once, and before any node has a copy.
    """
    recovered = recover(config, files)
    made_ms, now_ms = _unstarted_since(recovered), time.time_ns() // 1_000_000
    if made_ms is None or made_ms >= now_ms:
        return recovered
    machine = recovered.machine
    with ExitStack() as opened:
        opened.callback(recovered.close)
        if not correct_delays(machine, recovered.stream_files, made_ms, now_ms):
            opened.pop_all()
            return recovered
        machine.apply(machine.applied_index + 1, machine.applied_term, None)
        _save_checkpoint(recovered, files)
    return recover(config, files)


def _unstarted_since(recovered: Recovered) -> int | None:
    """Return the time at which `rebootstrap` made this folder, if no node has run on it since."""
    machine, wal, events = recovered.machine, recovered.wal, recovered.machine.streams.get(EVENTS)
    if events is None or machine.members is None or wal.term > machine.applied_term:
        return None
    indexes = {events.segments.last_index, machine.members_index, machine.applied_index}
    voters = [each.disk_id for each in machine.members.members if each.is_voter]
    is_new = indexes == {wal.last_index} and voters == [recovered.folder.disk_id]
    return events.last_timestamp if is_new else None


def _save_checkpoint(recovered: Recovered, files: FileSystem) -> None:
    """Write the applied state as the folder's checkpoint."""
    snapshot = Snapshot(recovered.machine)
    write_applied(recovered)
    sections = snapshot.sections(recovered.stream_files.sync())
    checkpoint.save(files, recovered.folder.path, sections)


def apply_all(recovered: Recovered) -> None:
    """Apply the log to its end, as if it were known to be committed."""
    wal, machine = recovered.wal, recovered.machine
    while machine.applied_index < wal.last_index:
        for entry in wal.load(machine.applied_index + 1, _READ_BYTES)():
            replay(machine, entry)
        if machine.backlog.unwritten_bytes >= WRITE_BYTES:
            write_applied(recovered)


def write_applied(recovered: Recovered) -> None:
    """Write the applied batches to the streams' files."""
    machine, streams = recovered.machine, recovered.stream_files
    for stream in machine.backlog.created:
        streams.create(stream.id)
    machine.backlog.created.clear()
    taken = machine.backlog.take_unwritten()
    streams.write(taken, {stream_id for stream_id, _ in machine.backlog.compactions})
    machine.backlog.mark_written(taken)


def _bootstrap(recovered: Recovered, members: Config, done: Recovery) -> None:
    """Apply the new cluster's first entry, in a new term: its members and the recovery record."""
    machine, folder = recovered.machine, recovered.folder
    index = machine.applied_index + 1
    term = max(recovered.wal.term, machine.applied_term) + 1
    dials_former_voters = done.fences and machine.feature_level >= levels.FORMER_VOTERS
    members = with_former_voters(members, machine.members if dials_former_voters else None)
    known_disk_id = disk_id_known_to(machine.members or Config(()), folder)
    origin = folder.node_id, known_disk_id, done.last_index, done.last_term
    has_runs = machine.feature_level >= levels.SHARED_TERMS
    runs = recovered.wal.term_runs[-TERM_RUNS_MAX:] if has_runs else ()
    succession = Succession(done.old_cluster_id or "", done.new_cluster_id, *origin, runs)
    machine.apply_membership(index, with_succession(members, succession if done.fences else None))
    machine.cluster_id = done.new_cluster_id
    # Clients keep using ids that the old cluster issued: these must not be issued again.
    machine.producers.next_id += GIVEN_SINCE
    # Every worker request takes a lease, but no cluster has issued one per µs since 1970.
    machine.groups.skip_leases(GIVEN_SINCE, 1000 * done.timestamp)
    machine.fork(index, term, done.timestamp)
    commands = _trims_of_given_up(machine, done) + _recovery_commands(machine, done)
    machine.apply(index, term, memoryview(encode_commands(commands)))


def _trims_of_given_up(machine: StateMachine, done: Recovery) -> list[Command]:
    """Return trims for the segments that the node gave up: their removal is not in its log."""
    return [
        TrimStream(name, extent.log_start_offset, done.timestamp)
        for name, extent in done.streams.items()
        if extent.log_start_offset > machine.streams[name].log_start_offset
    ]


def _recovery_commands(machine: StateMachine, done: Recovery) -> list[Command]:
    value = msgspec.json.encode(asdict(done))
    body = encode_records([Record(value)])
    now = done.timestamp
    append = AppendBatch(
        EVENTS, body, 1, len(value), now, None, None, None, None, body_digest(body)
    )
    return [append] if EVENTS in machine.streams else [CreateStream(EVENTS, {}, now), append]


def _check_space(folder: StoppedFolder, found: Survey) -> None:
    """Raise NoSpace unless the backup copy, the log's records and a new checkpoint fit."""

    def size_in(path: str) -> int:
        log = (f"{path}/wal/{name}" for name in folder.list_inside(f"{path}/wal"))
        return sum(map(folder.size_of, (*log, checkpoint.path_in(path))))

    # The copy of an interrupted attempt is replaced.
    needed = size_in(folder.path) - size_in(f"{folder.path}/replaced-{found.cluster_id}")
    needed += folder.size_of(checkpoint.path_in(folder.path))
    needed += found.unwritten_bytes + found.unwritten_bytes // 8  # with indexes and new state
    needed += _SPARE_BYTES + (len(found.streams) * _STREAM_BYTES if found.unwritten_bytes else 0)
    free = folder.files.free_bytes(folder.path)
    if free < needed:
        raise NoSpace(
            f"not enough disk space in {folder.path}: the recovery needs {approx_size(needed)}, and"
            f" "
            f"{approx_size(free)} is free. Nothing was changed. Free some space, or move the folder"
            f" to a larger disk; appends also need `disk_reserve` to be free"
        )


def _back_up_files(files: FileSystem, recovered: Recovered, name: str) -> None:
    """Back up the checkpoint, log and node file, so that copying them back undoes the recovery.

    Each file appears only when it is complete, so copying back an interrupted backup is harmless.
    """
    path = recovered.folder.path
    target = f"{path}/{name}"
    if files.exists(target):
        files.remove_folder(target)  # left by an interrupted attempt
    files.make_folder(f"{target}/wal")
    try:
        for each in NODE_NAME, *(f"wal/{each}" for each in files.listdir(f"{path}/wal")):
            _copy(files, f"{path}/{each}", f"{target}/{each}")
        if files.exists(checkpoint.path_in(path)):
            _copy(files, checkpoint.path_in(path), checkpoint.path_in(target))
        else:  # an undo must replace the new cluster's checkpoint, so save the empty state
            checkpoint.save(files, target, Snapshot(recovered.machine).sections({}))
    except OSError:
        with suppress(OSError):
            files.remove_folder(target)  # a partial copy would keep the disk full
        raise
    files.sync_folder(path)


def _copy(files: FileSystem, source: str, target: str) -> None:
    with closing(files.open(source)) as old, replace_atomically(files, target) as new:
        for position in range(0, old.size(), _COPY_BYTES):
            new.write_at(position, [old.read_at(position, _COPY_BYTES)])
