"""Machines that run `cute node`: `run_node` with the default settings, on a simulated disk."""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import shutil
import signal
import traceback
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final

from ...node import event_loop
from ...node import node as node_module
from ...node.config import NodeConfig
from ...node.config_sources import load_config
from ...node.event_loop import new_event_loop
from ...node.logs import extra_fields
from ...replication.config import ReplicaConfig
from ...replication.engine.recovery.forced_recovery import force
from ...replication.replica import Replica
from ...replication.runtime import clock, mapped_reads, memory
from ...storage.filesystem import FileSystem
from .engine.world.disk import SimDisk
from .system import tcp
from .system.determinism import real_thread_time
from .system.kernel import Fiber, Process, kernel
from .system.process_state import send_signal

KAFKA_SESSION_S: Final = 10
NODES: Final = 3
HTTP_PORT: Final = 8100
"""Base of the HTTP ports: node number i (from 1) listens on this plus i, as with `cute up`."""
RAFT_PORT: Final = 9100
DATA: Final = "/var/lib/cute"
"""The data folder on each simulated disk, which begins empty. Only indexes are real files."""
WRITE_S: Final = 0.0001
SYNC_S: Final = 0.001
EXPECTED_ERRORS: Final = (
    "fetched snapshot is invalid",
    "cannot write an audit event to _audit",
)
"""Errors that a healthy node logs under faults; any other one fails the seed."""


class Disk(SimDisk):
    """A simulated disk on which every write and sync takes virtual time."""

    def __init__(self, on_sync: Callable[[], None]) -> None:
        super().__init__(Random(kernel.chance.random()))
        self.is_usable = True
        self._on_sync = on_sync

    def copy(self) -> Disk:
        disk = Disk(self._on_sync)
        disk._root = deepcopy(self._root)
        return disk

    def before_change(self, path: str, *, takes_space: bool = False) -> None:
        if kernel.process is kernel.outside:  # a restore, while no node runs
            return
        if not takes_space:
            self._on_sync()
        machine = kernel.process.machine
        slowness = machine.slow_writes if takes_space else machine.slow_syncs
        kernel.sleep(kernel.delay_s(WRITE_S if takes_space else SYNC_S) + slowness.delay_s())


class NodeProcess(Process):
    def __init__(self, node: Node) -> None:
        super().__init__(node.machine)
        self.node = node
        self.replica: Replica | None = None
        """The replica, once it has recovered."""
        self._others_cpu_s = 0.0
        """Real CPU time that the interpreter has spent outside this node's event loop."""
        self._loop_cpu_s = 0.0

    def take_turn(self, fiber: Fiber) -> None:
        if fiber is not self.fibers[0]:
            super().take_turn(fiber)
            return
        self._others_cpu_s = real_thread_time() - self._loop_cpu_s
        super().take_turn(fiber)
        self._loop_cpu_s = self.loop_cpu_s()

    def loop_cpu_s(self) -> float:
        """Return the real CPU time of the event loop's thread; valid only while it runs."""
        return real_thread_time() - self._others_cpu_s

    def run(self) -> None:
        logging.root.handlers = [_Log(self.node)]
        config = self.node.config
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                status = runner.run(node_module.run_node(config, lambda: config))
        except Exception:
            self.node.cluster.on_failure(f"{self.node.id} crashed:\n{traceback.format_exc()}")
            status = 1
        self.exit(status)

    def on_exit(self, status: int) -> None:
        if status:
            self.node.cluster.on_failure(f"{self.node.id} exited with status {status}")
        self.node.kill()
        kernel.scheduler.after(0.1, self.node.start)


class _Replica(Replica):
    """A replica on its simulated machine's disk."""

    @classmethod
    async def start(cls, config: ReplicaConfig, *, files: FileSystem | None = None) -> Replica:
        process = kernel.process
        assert isinstance(process, NodeProcess)
        config = replace(config, data=DATA, index_folder=f"{config.data}/indexes")
        replica = process.replica = await Replica.start(config, files=process.node.disk)
        # LMDB's files are real, and one interpreter can open each only once at a time.
        process.held[lambda: replica._engine.recovered.index_files.close()] = None
        return replica


class _Log(logging.Handler):
    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node = node

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if text == "became leader":
            kernel.log(f"leads in term {extra_fields(record)['term']}")
        elif record.levelno >= logging.ERROR and text not in EXPECTED_ERRORS:
            failure = (
                f"{self._node.id} logged an error: {extra_fields(record)} {self.format(record)}"
            )
            self._node.cluster.on_failure(failure)


class _StallLog(logging.LoggerAdapter[logging.Logger]):
    """The stall monitor's logger. Stalls are real, so they must not affect the simulation."""

    def log(self, *args: Any, **kwargs: Any) -> None:
        with kernel.process.frozen_time():
            super().log(*args, **kwargs)


def _loop_cpu_s() -> float:
    process = kernel.process
    assert isinstance(process, NodeProcess)
    return process.loop_cpu_s()


class Node:
    """One machine of the cluster, which persists across restarts of its node process."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster = cluster
        self.id = f"n{number}"
        self.machine = tcp.add_machine(self.id, _address(number))
        self.url = f"http://{_address(number)}:{HTTP_PORT + number}"
        self.config = _config(number)
        self.disk = Disk(cluster.run_sync_callbacks)
        self.process: NodeProcess | None = None
        self.is_lost = False
        """True if the machine is lost permanently."""
        self.is_degraded = False
        """True if the machine is slow, hung or cut off permanently."""

    @property
    def replica(self) -> Replica | None:
        return self.process.replica if self.process is not None else None

    def start(self) -> None:
        if self.process is None and not self.is_lost:
            self.machine.has_power = True
            self.process = NodeProcess(self)
            self.process.spawn(self.process.run)

    def kill(self, *, power: bool = False) -> None:
        process, self.process = self.process, None
        if process is not None:
            process.end(power=power)
            self.disk.end_process()
        if power:
            self.disk.lose_power()
            self._lose_indexes()

    def restart(self) -> bool:
        """Send SIGTERM, so that the node shuts down gracefully and is started again.

        Returns False if the node is down or has no signal handler yet.
        """
        return self.process is not None and send_signal(self.process, signal.SIGTERM)

    def wipe(self) -> None:
        self.kill()
        self.disk = Disk(self.cluster.run_sync_callbacks)
        self._lose_indexes()

    def _lose_indexes(self) -> None:
        shutil.rmtree(self.config.data, ignore_errors=True)  # only they are on the real disk


class Cluster:
    """The three simulated nodes, with direct access to their state that bypasses the network."""

    def __init__(self, on_failure: Callable[[str], None]) -> None:
        self.on_failure = on_failure
        self.on_sync: list[Callable[[], None]] = []
        """One-shot callbacks for the next time that any node begins to sync its disk."""
        self.is_replaced = False
        self.root_token: str | None = None
        self.nodes = [Node(self, number) for number in range(1, NODES + 1)]
        self.urls = [node.url for node in self.nodes]

    def require_tokens(self) -> str:
        """Give the nodes a root token, before they start; return it."""
        if self.root_token is None:
            self.root_token, path = secrets.token_urlsafe(), Path("../root-token").resolve()
            path.write_text(self.root_token)
            for node in self.nodes:
                node.config = replace(node.config, root_token_file=str(path))
        return self.root_token

    def run_sync_callbacks(self) -> None:
        waiting, self.on_sync = self.on_sync, []
        for call in waiting:
            call()

    def backup(self) -> Callable[[], None] | None:
        """Copy the leader's disk, and return a function that restores the cluster from the copy.

        Returns None if there is no leader, or if `is_healthy` is false.
        """
        node = self.leader()
        if node is None or node.replica is None or not self.is_healthy():
            return None
        config, disk, cluster_id = node.config, node.disk.copy(), node.replica.status.cluster_id

        def restore() -> None:
            self.wipe_all()
            node.disk = disk
            force(DATA, config.id, config.cluster, cluster_id or "", files=disk)

        return restore

    def wipe_all(self) -> None:
        """Kill all nodes, and empty their disks."""
        self.is_replaced = True
        for node in self.nodes:
            node.wipe()

    def leader(self) -> Node | None:
        """Return the node that believes it leads in the latest term."""
        terms = {
            node.replica.status.term: node
            for node in self.nodes
            if node.replica is not None and node.replica.status.is_leader
        }
        return terms[max(terms)] if terms else None

    def is_healthy(self) -> bool:
        """Return whether every node is ready and is a member with its current disk id."""
        for node in self.nodes:
            if node.is_degraded or node.replica is None or not node.replica.status.ready:
                return False
            members = node.replica._engine.core.members
            own = members.newest.get(node.id)
            if own is None or own.becomes_voter or own.disk_id != members.disk_id:
                return False
        return True

    def records(self) -> int:
        """Return how many records were appended to the users' streams that exist now."""
        machines = [node.replica._engine.machine for node in self.nodes if node.replica]
        counts = (
            sum(stream.next_offset for name, stream in machine.streams.items() if name[0] != "_")
            for machine in machines
        )
        return max(counts, default=0)


def _address(number: int) -> str:
    return f"127.0.1.{number}"


def _config(number: int) -> NodeConfig:
    raft = {each: f"{_address(each)}:{RAFT_PORT + each}" for each in range(1, NODES + 1)}
    flags = {
        "id": f"n{number}",
        "data": os.path.abspath(f"../n{number}"),
        "http": f"{_address(number)}:{HTTP_PORT + number}",
        "raft": raft[number],
        "cluster": ",".join(f"n{each}={address}" for each, address in raft.items()),
        "kafka_session_timeout": f"{KAFKA_SESSION_S}s",
    }
    return load_config(flags, {})


def install() -> None:
    """Patch the node to use simulated disks, and hide real CPU and memory use from it."""
    vars(node_module).update(Replica=_Replica)
    stall_log = _StallLog(event_loop.logger)
    vars(event_loop).update(thread_time=_loop_cpu_s, monotonic=_loop_cpu_s, logger=stall_log)
    vars(memory).update(release_free_memory=lambda: None)
    hide_real_resources()
    os.environ.pop("NOTIFY_SOCKET", None)


def hide_real_resources() -> None:
    """Keep the interpreter's memory, CPU time and page faults out of the nodes' decisions."""
    vars(memory).update(_resident_bytes=lambda: 0)
    vars(clock).update(cpu_s=lambda: 0.0)
    vars(mapped_reads).update(page_faults=lambda: 0)
