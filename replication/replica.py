"""One node's replica: its lifecycle, and the APIs that a front end calls.

    replica.writes             appends and stream changes, on the leader
    replica.reads              a committed prefix of every stream, on any node
    replica.topics             the names of partitions, and the routing of keys
    replica.producers          idempotent appends, and their transactions
    replica.open_transactions  the uncommitted writes of Kafka transactions
    replica.lost_transactions  the counts of those that were lost
    replica.producer_listings  Kafka producers and their transactions, for admin clients
    replica.groups             consumers' offsets, leases, transactions
    replica.group_metadata     the members of Kafka consumer groups
    replica.jobs               records that a group's workers share
    replica.dead_letters       failed jobs and their marks; `letter_counts` counts the open ones
    replica.applications       waiting times, losses and series of groups and streams
    replica.indexes            secondary indexes and searches
    replica.tokens             clients' access tokens
    replica.members            changes of members and of the leader
    replica.backups            the files that a backup copies
    replica.restores           saved streams that are staged and published
    replica.status             the health of the node and its cluster

Everything here runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from ..storage.errors import StorageError
from ..storage.filesystem import OS_FILES, FileSystem
from ..storage.folder.ballast import BallastFiles
from ..storage.segments.names import INDEX_SUFFIX, TIME_INDEX_SUFFIX
from .api.alarms import CHECK_S, Alarms
from .api.backups import Backups
from .api.batch_reads import resolve
from .api.dead_letters import DeadLetters
from .api.group_metadata import GroupMetadataStore
from .api.groups import Groups
from .api.indexes import Indexes
from .api.jobs import Jobs
from .api.key_checks import KeyChecks
from .api.letter_counts import LetterCounts
from .api.lost_transactions import LostTransactions
from .api.members import TRANSFER_TIMEOUT_S, Members
from .api.monitoring.applications import Applications
from .api.open_transactions import OpenTransactions
from .api.probe import WriteProbe
from .api.producer_listings import ProducerListings
from .api.producers import Producers
from .api.reads import Reads
from .api.restores import Restores
from .api.status import Status
from .api.stream_sizes import StreamSizes
from .api.tokens import Tokens
from .api.topic_searches import TopicSearches
from .api.topics import Topics
from .api.writes import Writes
from .config import Limits, ReplicaConfig, Timing, copy_settings
from .engine.assembly import assemble
from .engine.engine import Engine, Host
from .engine.health.cpu_watch import CpuWatch
from .engine.health.memory_watch import MemoryWatch
from .engine.recovery.forced_recovery import recover_at_startup
from .engine.recovery.token_guard import check_at_startup
from .errors import ReplicationError
from .model.metrics import Counters
from .runtime import clock, descriptors, gc_tuning
from .runtime.memory import release_free_memory
from .runtime.runtime import AsyncioRuntime
from .runtime.steps import next_step
from .state.release import release_in_steps
from .transport.peers import Peers

LINGER_S = 1.0
"""Longest time for which a stopping leader follows its successor; shorter than `RELIEVE_S`.

The successor may need this node's acknowledgement to commit the last entries of the former term.
"""


class Replica:
    """A running replica, created by `Replica.start`; `stop` transfers leadership and flushes.

    Owns the data folder, the peer connections, the engine and the API objects. The engine is
    replaced when a snapshot is installed or damage is found; the API objects and connections
    outlive it and are attached to the new one.
    """

    def __init__(self, config: ReplicaConfig, files: FileSystem) -> None:
        self.id = config.id
        self.failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        """Future that resolves when the node must exit at once, sending no further message."""
        self.on_check: Callable[[], None] = lambda: None
        """A callback for every check of the alarms, which saves its owner a timer."""
        self._config = config
        self._is_real = files is OS_FILES
        """False in a simulation, which must not depend on the real process."""
        indexes = INDEX_SUFFIX, TIME_INDEX_SUFFIX  # a segment works without them
        self._disk = BallastFiles(config.data, indexes) if self._is_real else files
        self._runtime: AsyncioRuntime
        self._engine: Engine
        self._peers = Peers(
            config.id,
            config.raft_address,
            config.address,
            config.http_url,
            config.certificates,
            config.rack,
            config.root_keys,
            config.held_level,
        )
        self.resolver = self._peers.resolver
        self.handshake_outcomes = self._peers.handshake_outcomes
        self.measures = Counters(file_limit=descriptors.file_limit())
        self._memory = MemoryWatch(self.measures, self._adopt_memory_limit)
        self._detect_memory()
        self._cpu = CpuWatch(self.measures)
        if self._is_real:
            self._cpu.start()
        self._opening = asyncio.Lock()
        self._is_stopping = False
        self._outdated_in_stop: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Future that resolves if the engine ends during `stop`, and so takes no checkpoint."""
        self._alarms = Alarms()
        self.reads = Reads()
        self.writes = Writes(config.limits, self.reads)
        self._key_checks = KeyChecks(self.writes, self.reads)
        self.topics = Topics(self.writes, self.reads, self._key_checks)
        self.producers = Producers(self.writes)
        self.groups = Groups(self.writes, self.reads)
        self.open_transactions = OpenTransactions(self.writes, self.groups)
        self.lost_transactions = LostTransactions(self.writes)
        self.producer_listings = ProducerListings()
        self.group_metadata = GroupMetadataStore(self.writes)
        self.jobs = Jobs(self.writes, self.reads, self.groups)
        self.applications = Applications(self.writes, self.reads, self.groups, self.jobs)
        self.dead_letters = DeadLetters(self.writes, self.reads)
        self.letter_counts = LetterCounts(self.dead_letters, self.reads)
        self.indexes = Indexes(self.writes, self.reads, self.topics)
        self.topic_searches = TopicSearches(self.reads, self.topics, self.indexes)
        self.tokens = Tokens(self.writes, self.reads)
        self.backups = Backups(self.writes, files)
        self.restores = Restores(self.writes)
        self.status = Status(config, self._peers)
        self.logged_status = self.status.cluster
        """The source of the status whose findings are logged; the owner may add its own facts."""
        self.members = Members(self.writes, self.status)
        self.probe = WriteProbe(self.writes)
        self.stream_sizes = StreamSizes()

    @classmethod
    async def start(cls, config: ReplicaConfig, *, files: FileSystem = OS_FILES) -> Replica:
        """Recover, listen and join the cluster. Raises StorageError or OSError."""
        replica = cls(config, files)
        await replica._open()
        try:
            recovered = replica._engine.recovered
            await asyncio.get_running_loop().run_in_executor(
                None, check_at_startup, recovered, config.root_keys
            )
            await replica._peers.start(replica._engine)
        except OSError, StorageError:
            await replica._close()
            raise
        replica._engine.core.bootstrap.listen(config.bootstrap_wait_s)
        replica._engine.start()
        replica._check_alarms()
        return replica

    def _check_alarms(self) -> None:
        """Check the alarms, and schedule the next check in `CHECK_S` seconds."""
        if not self._is_stopping:
            if not self._engine.stopped:
                compactor = self._engine.background.compactor
                self.status.space_shortage = compactor.describe_space_shortage()
                self.status.split_topics = self._key_checks.split_topics()
                self._alarms.check(self.logged_status(), self._engine.clocks.wall_ms())
                removed = self._engine.machine.groups.jobs.removed
                removed.flush(clock.now(), is_leader=self.status.is_leader)
                self.applications.poll(
                    has_other_leader=self.status.leader_id not in (None, self.id)
                )
                self.letter_counts.refresh()
                self._key_checks.poll()
                self._report_state_size()
                self.on_check()
            if self._is_real:
                self.measures.open_files = descriptors.open_files()
                self._memory.poll()
                self._cpu.poll()
            asyncio.get_running_loop().call_later(CHECK_S, self._check_alarms)

    def _report_state_size(self) -> None:
        parts = self._engine.background.memory.size.parts()
        packed_bytes = parts["keys"] + parts["transactions"]
        gc_tuning.set_state_size(sum(parts.values()) - packed_bytes)

    async def _open(self) -> None:
        """Recover from the data folder, build the engine, and attach the APIs to it."""
        loop = asyncio.get_running_loop()
        recovered = await loop.run_in_executor(None, recover_at_startup, self._config, self._disk)
        self._runtime = AsyncioRuntime()
        self._peers.set_members(recovered.members)
        self._engine = assemble(
            recovered,
            self._config,
            Host(
                emit=self._peers.emit,
                reconnect=self._peers.reconnect,
                on_failure=self._fail,
                on_applied=self.reads.on_applied,
                on_members=partial(self._peers.set_members, recovered.members),
                on_outdated=self._schedule_reopen,
            ),
            runtime=self._runtime,
            files=self._disk,
            measures=self.measures,
        )
        for part in (
            self.reads,
            self.writes,
            self._key_checks,
            self.topics,
            self.producers,
            self.groups,
            self.open_transactions,
            self.lost_transactions,
            self.producer_listings,
            self.group_metadata,
            self.jobs,
            self.applications,
            self.dead_letters,
            self.letter_counts,
            self.indexes,
            self.tokens,
            self.backups,
            self.restores,
            self.status,
            self.members,
            self.probe,
            self.stream_sizes,
        ):
            part.attach(self._engine)

    def _schedule_reopen(self) -> None:
        self._engine.core.stop_serving()
        self._engine.stop()
        if self._is_stopping:
            resolve(self._outdated_in_stop)
        self._reopening = asyncio.get_running_loop().create_task(self._reopen())

    async def _reopen(self) -> None:
        """Recover in place, as after a restart, when a snapshot was fetched or damage found."""
        async with self._opening:
            if self._is_stopping:
                return
            try:
                await self._close()
                await self._release_state()
                await self._open()
            except (OSError, StorageError) as error:
                self._fail(error)
                return
            self._peers.set_inbox(self._engine)
            self._engine.reconfigure()  # the settings may have changed during the recovery
            self._engine.start()

    async def _release_state(self) -> None:
        """Free the closed engine's state, so that the node never holds two."""
        self.status.freeze()
        # Attaching again drops the streams that these parts have cached.
        for part in (self.reads, self.letter_counts, self.stream_sizes):
            part.attach(self._engine)
        for _ in release_in_steps(self._engine.machine):
            await next_step()
        # Another thread loads the new state, and cannot reuse the free memory of this one's heap.
        await asyncio.get_running_loop().run_in_executor(None, release_free_memory)

    def reconfigure(self, timing: Timing, limits: Limits) -> None:
        """Apply new timing and limits to the running replica."""
        copy_settings(self._config.timing, timing)
        copy_settings(self._config.limits, limits)
        self._detect_memory()
        if not self._engine.stopped:
            self._engine.reconfigure()

    def _detect_memory(self) -> None:
        if self._is_real:
            self._memory.read_limit_now()

    def _adopt_memory_limit(self) -> None:
        if not self._engine.stopped:  # otherwise the next engine adopts it
            self._engine.background.memory.reconfigure()

    async def stop(self) -> None:
        """Transfer leadership, take a checkpoint and close.

        Waiting requests are refused or end with an unknown outcome.
        """
        self._is_stopping = True
        self.writes.close()
        async with self._opening:
            if not self._engine.stopped:
                try:
                    await self.members.hand_off_leadership(None, timeout_s=TRANSFER_TIMEOUT_S)
                except ReplicationError:
                    await self._checkpoint()
                else:
                    await self._checkpoint_after_handover()
            self._engine.stop()
            await self._peers.close()
            self.reads.close()
            await self._close()

    async def _close(self) -> None:
        """Wait for the running jobs and release the data folder."""
        self.letter_counts.cancel()
        self._key_checks.cancel()
        self.applications.cancel()
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(None, self._runtime.close)
        await loop.run_in_executor(None, self._engine.recovered.close)

    async def _checkpoint_after_handover(self) -> None:
        """Take a checkpoint, but close the links before the successor can hand leadership back."""
        checkpoint = asyncio.create_task(self._checkpoint())
        await asyncio.wait([checkpoint], timeout=LINGER_S)
        await self._peers.close()
        await checkpoint

    async def _checkpoint(self) -> None:
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.failed.add_done_callback(lambda _: resolve(ended))
        self._outdated_in_stop.add_done_callback(lambda _: resolve(ended))
        self._engine.background.save_before_exit(lambda: resolve(ended))
        await ended

    def _fail(self, error: BaseException) -> None:
        if not self.failed.done():
            self.failed.set_result(error)
