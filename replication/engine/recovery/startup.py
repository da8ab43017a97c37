"""Startup recovery: rebuilds a node's state from its checkpoint and write-ahead log."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from ....storage.errors import Damaged
from ....storage.filesystem import FileSystem
from ....storage.folder import checkpoint
from ....storage.folder.data_folder import DataFolder, set_aside
from ....storage.wal.segment import list_segments
from ....storage.wal.wal import Wal
from ...config import ReplicaConfig
from ...raft.commit_marks import CommitMarks
from ...raft.members import Config, Member, Members, decode_config
from ...raft.upstream import COMMAND, MEMBERS
from ...state import sections as snapshot
from ...state.batch_cache import BatchCache
from ...state.commands import InitCluster, decode_commands
from ...state.machine import StateMachine
from ...streams.disk.given_up import recover_given_up
from ...streams.disk.stream_files import StreamFiles
from ...streams.indexes.files import IndexFiles
from ...streams.snapshots.staging import finish_install, is_fetching
from ..health.rollbacks import check_can_rejoin, open_marked_log

logger = logging.getLogger(__name__)

_SCAN_BYTES = 1 << 20


class Recovered(NamedTuple):
    folder: DataFolder
    machine: StateMachine
    stream_files: StreamFiles
    wal: Wal
    members: Members
    index_files: IndexFiles

    def close(self) -> None:
        self.index_files.close()
        self.stream_files.close()
        self.wal.close()
        self.folder.close()


def recover(config: ReplicaConfig, files: FileSystem) -> Recovered:
    """Lock and open the data folder. Blocks; raises StorageError or OSError.

    Entries after the checkpoint are applied again once a leader confirms that they are committed.

    A damaged folder is set aside if there are peers to fetch it from: the node restarts with an
    empty disk and a new disk id, and so does not vote on what it lost. A folder whose log has only
    lost its end gets a new disk id too, but keeps its data.
    """
    try:
        recovered = open_folder(config, files)
    except Damaged as damage:
        if not config.peers:
            raise
        logger.error(
            "the data is damaged: setting it aside and fetching it from other nodes",
            extra={"path": damage.path, "position": damage.position, "reason": damage.reason},
        )
    else:
        with ExitStack() as opened:
            opened.callback(recovered.close)
            check_can_rejoin(config, recovered.folder, recovered.members)
            opened.pop_all()
        if recovered.members.initial_members_differ():
            logger.warning(
                "the configured members differ from those in the log: using the log's",
                extra={"members": [member.id for member in recovered.members.newest.members]},
            )
        return recovered
    set_aside(config.data, config.id, files)
    return open_folder(config, files)


def open_folder(config: ReplicaConfig, files: FileSystem) -> Recovered:
    """Like `recover`, but raise Damaged, set nothing aside, and do not compare members."""
    with ExitStack() as opened:
        folder = opened.enter_context(DataFolder.open(config.data, config.id, files=files))
        streams = opened.enter_context(StreamFiles(folder, files))
        recovered = _recover(config, folder, streams, files)
        opened.pop_all()
    return recovered


def _recover(
    config: ReplicaConfig, folder: DataFolder, streams: StreamFiles, files: FileSystem
) -> Recovered:
    limits = config.limits
    machine = StateMachine(BatchCache(limits.cache_bytes), limits.unwritten_bytes)
    finish_install(files, folder)
    sections = checkpoint.load(files, folder.path)
    states = snapshot.restore(_drained(sections), machine) if sections is not None else {}
    streams.given_up = recover_given_up(files, folder, machine, states)
    streams.open(states, keeps_others=is_fetching(files, folder))
    _check_log_exists(folder, files)
    open_log = partial(
        Wal.open,
        folder.wal_folder,
        files=files,
        after=machine.applied_index,
        after_term=machine.applied_term,
        segment_bytes_max=limits.wal_segment_bytes,
        cache_bytes_max=limits.wal_cache_bytes,
    )
    wal = open_marked_log(folder, open_log)
    if wal.term < wal.last_term:
        # A restored folder has a checkpoint and an empty log. If terms began again at 1, a node
        # with only that checkpoint would win votes against nodes with newer committed entries.
        wal.set_hard_state(wal.last_term, None)
    try:
        members = _collect_members(config, folder, machine, wal)
    except BaseException:
        wal.close()
        raise
    logger.info(
        "recovered",
        extra={
            "applied_index": machine.applied_index,
            "last_index": wal.last_index,
            "streams": len(machine.streams),
        },
    )
    index_files = IndexFiles(
        config.index_folder or f"{config.data}/indexes",
        folder.disk_id,
        durable=config.index_folder is None,
    )
    return Recovered(folder, machine, streams, wal, members, index_files)


def _drained(sections: list[bytes]) -> Iterator[bytes]:
    """Yield and remove each section, so that the state can reuse its memory."""
    sections.reverse()
    while sections:
        yield sections.pop()


def _check_log_exists(folder: DataFolder, files: FileSystem) -> None:
    """Raise Damaged if a cluster's node has no log: it has lost its votes and entries."""
    took_part = folder.cluster_id is not None and not folder.is_repairing
    if took_part and not list_segments(files, folder.wal_folder):
        raise Damaged(folder.wal_folder, 0, "the write-ahead log is missing")


def _cluster_id_in(payload: bytes) -> str | None:
    """Return the cluster id from the entry's `InitCluster` command; None if it has none."""
    commands = decode_commands(memoryview(payload)[1:])
    return next((each.cluster_id for each in commands if isinstance(each, InitCluster)), None)


def _collect_members(
    config: ReplicaConfig, folder: DataFolder, machine: StateMachine, wal: Wal
) -> Members:
    """Collect the lists of members from the checkpoint and the log after it, committed or not."""
    addresses = {config.id: config.address, **config.peers}
    initial_members = Config.of(Member(node, *address) for node, address in addresses.items())
    joins = config.joins or folder.is_repairing
    members = Members(config.id, folder.disk_id, initial_members, joins=joins)
    members.feature_level = machine.feature_level
    if machine.members is not None:
        members.add(machine.members_index, machine.members)
    members.cluster_id = machine.cluster_id or folder.cluster_id
    at = machine.applied_index + 1
    while at <= wal.last_index:
        entries = wal.load(at, _SCAN_BYTES)()
        for entry in entries:
            if entry.payload[:1] == MEMBERS:
                members.add(entry.index, decode_config(entry.payload[1:]))
            elif members.cluster_id is None and entry.payload[:1] == COMMAND:
                members.cluster_id = _cluster_id_in(entry.payload)
        at = entries[-1].index + 1
    members.marks = CommitMarks.decode(folder.commit_marks.read())
    members.marks.begin_run(wal, members.cluster_id, folder.disk_id, run_id=secrets.token_hex(8))
    members.overruled = folder.overruled
    # The folder may have become a cluster of its own since it was fenced.
    if folder.fence is not None and folder.fence.old_cluster_id == members.cluster_id:
        members.fenced_by = folder.fence
    return members
