"""Assembly of an engine from the recovered data folder, for a real node or a simulated one.

folder ──recover──→ log, state machine, files
                      log → journal → gate → Raft's core → engine
"""

from __future__ import annotations

from ...storage.filesystem import FileSystem
from ..config import ReplicaConfig
from ..model.metrics import Counters
from ..raft.applying import Machine
from ..raft.core import RaftCore
from ..raft.gate import Gate
from ..raft.journal import RaftJournal
from ..runtime.runtime import Runtime
from .engine import Engine, Host
from .recovery.startup import Recovered


def assemble(
    recovered: Recovered,
    config: ReplicaConfig,
    host: Host,
    *,
    runtime: Runtime,
    files: FileSystem,
    measures: Counters,
    machine: Machine | None = None,
) -> Engine:
    """Return an engine that has not started.

    `machine` wraps the state machine, for a caller that wants to observe apply.
    """
    journal = RaftJournal(recovered.wal)
    core = RaftCore(
        recovered.members,
        timing=config.timing,
        journal=journal,
        gate=Gate(journal, host.emit, host.reconnect),
        machine=machine or recovered.machine,
    )
    return Engine(
        host,
        core,
        recovered,
        runtime=runtime,
        files=files,
        limits=config.limits,
        measures=measures,
        root_keys=config.root_keys,
        held_level=config.held_level,
    )
