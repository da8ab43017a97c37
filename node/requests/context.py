"""State that all requests to a node share: its replica, its limits, and whether it is stopping."""

from __future__ import annotations

import asyncio
import itertools
import re
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from cute_logger.common.tls.certificates import Certificates
from cute_logger.common.tls.handshakes import Outcome
from cute_logger.common.units import MiB
from cute_logger.replication.errors import NotReady, ReplicationError, UnknownStream
from cute_logger.replication.model.derived_work import report
from cute_logger.replication.model.metrics import Vitals
from cute_logger.replication.model.types import Receipt, StreamConfig
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.descriptors import descriptor_shares
from cute_logger.replication.runtime.platforms import resident_bytes
from cute_logger.replication.state.settings import APPEND_BYTES

from ..config import LOG_BYTES_MAX, Default, NodeConfig
from .activity.recorder import Activity
from .activity.refusals import Refusals
from .admission.access import Access, Caller, root_tokens
from .admission.audit import Audit
from .admission.certificates import load_certificates
from .admission.decode_runner import DecodeRunner
from .admission.fitness import Fitness
from .admission.held_leases import HeldLeases
from .admission.load_tally import LoadTally
from .admission.log_tally import LogLineCounts
from .admission.time_slices import TimeSlices
from .admission.traffic import RequestStats
from .admission.turns import Admission
from .admission.waiting_readers import PollKind, WaitingReaders
from .backup_allowance import BackupAllowance
from .budgets import Budget, ResponseBudget, default_room_bytes
from .connections import Connections
from .listings.scheduler import ListingScheduler
from .names import StreamName
from .problems import Problem
from .slow_clients import SlowUploads
from .stalls import Stalls

_REQUEST_ID = re.compile(r"[A-Za-z0-9._-]{1,64}", re.ASCII)
VITALS_S: Final = 0.02
"""CPU time to compute the monitoring statistics above which `Context.vitals` caches them."""
CROWDED_BYTES: Final = 40 * MiB
"""More than fast writers alone, or fast readers alone, can hold with the default budgets."""
NEAR_LIMIT_BYTES: Final = 128 * MiB
"""Distance from the memory limit within which a node cannot afford the gaps in its heap."""
ENCODING_MAX: Final = 2
SPOOL_FILES_MAX: Final = 14
RECEIVED_FILES_MAX: Final = 8
"""Limit on the temporary files of bodies as received; the others are left for conversions."""


class LongPoll(NamedTuple):
    """A long poll: the task that waits, and the caller it waits for."""

    task: asyncio.Task[object]
    caller: Caller
    must_leave: Callable[[], bool] | None
    """For a subscription, a function that returns whether it has to move to another node."""


class Context:
    """State shared by all requests of all protocols, for as long as the server runs.

    Owns the settings, access control, audit writer, memory budgets, and the registers of
    connections, in-flight requests and waiting reads. `replica` is None during recovery. Bytes
    taken from a budget must be released.
    """

    def __init__(self, config: NodeConfig) -> None:
        """Load the files that the settings name. Raises ConfigError."""
        self.config = config
        self.needs_restart_for: list[str] = []
        """Names of settings that were changed since startup and require a restart."""
        self.access = Access(root_tokens(config), self.live_replica)
        self.audit = Audit()
        self.leases = HeldLeases(self.live_replica)
        self.certificates = load_certificates(config)
        self.replica: Replica | None = None
        self.stopping = False
        self.fitness = Fitness()
        self.stalls = Stalls()
        self.shares = descriptor_shares()
        self.connections = Connections()
        self.handshake_outcomes: Counter[Outcome] = Counter()
        self.slow_uploads = SlowUploads()
        self.load = LoadTally()
        self.admission = Admission(self.load, clock.now)
        self.bodies = Budget("request bodies", config.bodies_bytes_max, self.admission.overdraft)
        self.responses = ResponseBudget(config.answers_bytes_max, self.bodies)
        self.scans = Budget("scans", config.answers_bytes_max // 2)
        """The part of `responses` that filtered reads, searches and counts may hold."""
        self.backup_allowance = BackupAllowance(self.responses)
        self._system_memory_bytes: int | None = None
        self._size_response_budget()
        self.listings = ListingScheduler(self.responses)
        self.retrying = asyncio.Lock()
        """A lock that makes streaming reads retry one at a time while `scans` is full."""
        self.encoding = asyncio.Semaphore(ENCODING_MAX)
        """Turns to convert and encode a large page, whose further copies no budget counts."""
        self.in_flight = 0
        """Number of requests in flight, including waiting reads; `Write` counts them."""
        self._idle: asyncio.Future[None] | None = None
        """The future that `wait_idle` awaits."""
        self.unpacking = DecodeRunner()
        """The runner for long queries and bodies of requests that write no records."""
        self.spool_files = threading.Semaphore(SPOOL_FILES_MAX)
        """The allowance of temporary files for large log requests."""
        self.received_files = threading.Semaphore(RECEIVED_FILES_MAX)
        self.log_tally = LogLineCounts()
        self.polls: dict[asyncio.BaseTransport, LongPoll] = {}
        """Long polls in progress, by client connection."""
        self.readers = WaitingReaders()
        self.traffic = RequestStats()
        self.activity = Activity(Refusals(lambda: self.config.metrics_names_max, self._has_stream))
        self.activity.unsent.append(self.connections.unsent_on_binary)
        self.time_slices = TimeSlices()
        self.has_members: Callable[[str], bool] = lambda _: False
        """A function that returns whether a group has Kafka members; always False on followers."""
        self._vitals: Vitals | None = None
        self._vitals_until = 0.0
        self._prefix = secrets.token_hex(4)
        self._numbers = itertools.count(1)

    def reconfigure(
        self, config: NodeConfig, roots: Sequence[str], certificates: Certificates | None
    ) -> None:
        """Apply new settings, root tokens and certificates.

        Raises BadCertificate, and changes nothing, if others would refuse only the new certificate.
        """
        if self.certificates is not None and certificates is not None:
            self.certificates.switch_files(certificates)
        self.access.set_roots(roots)
        self.config = config
        self.bodies.bytes_max = config.bodies_bytes_max
        self._size_response_budget()

    def adopt_system_memory(self, limit_bytes: int | None) -> None:
        """Record the memory that the system allows; only for a node in a process of its own."""
        self._system_memory_bytes = limit_bytes
        self._size_response_budget()

    @property
    def _memory_limit_bytes(self) -> int | None:
        """The node's memory limit: None if unknown, and 0 for none."""
        given_bytes = self.config.memory_limit
        return self._system_memory_bytes if given_bytes is None else given_bytes

    def _size_response_budget(self) -> None:
        given_bytes, limit_bytes = self.config.answers_bytes_max, self._memory_limit_bytes
        is_set = not isinstance(given_bytes, Default)
        self.responses.bytes_max = given_bytes if is_set else default_room_bytes(limit_bytes)
        self.responses.building_bytes_max = given_bytes
        self.scans.bytes_max = given_bytes // 2

    @property
    def has_caught_up(self) -> bool:
        """Whether the node has caught up since it started; until then it serves no reads."""
        return self.replica is not None and self.replica.status.is_started

    @property
    def fenced_by(self) -> str | None:
        """Id of the cluster that has replaced this node's, if the node is fenced."""
        return None if self.replica is None else self.replica.status.fenced_by

    @property
    def append_bytes_max(self) -> int:
        """Limit on the packed records of one append or transaction."""
        return APPEND_BYTES if self.replica is None else self.replica.writes.append_bytes_max

    @property
    def body_bytes_max(self) -> int:
        """The request body size limit: `body_bytes_max`, scaled up with `append_bytes_max`."""
        given = int(self.config.body_bytes_max)
        risen = given * self.append_bytes_max // APPEND_BYTES
        return max(given, min(risen, self.bodies.bytes_max * 3 // 4))  # room for small bodies

    @property
    def log_bytes_max(self) -> int:
        """The body size limit of the log routes."""
        is_set = not isinstance(self.config.body_bytes_max, Default)
        return self.body_bytes_max if is_set else max(self.body_bytes_max, LOG_BYTES_MAX)

    def is_crowded(self) -> bool:
        """Return whether clients hold more memory than a few fast ones do, or little is left."""
        if self.bodies.taken + self.responses.taken > CROWDED_BYTES:
            return True
        limit_bytes = self._memory_limit_bytes or inf
        return limit_bytes - resident_bytes() < NEAR_LIMIT_BYTES

    def attach(self, replica: Replica) -> None:
        """Serve requests from a replica that has started."""
        self.replica = replica
        replica.reads.changes.on_change = self.stalls.notice

    def live_replica(self) -> Replica:
        """Return the replica, or raise Problem `not_ready` while it recovers."""
        if self.replica is None:
            raise Problem("not_ready", "this node is replaying its log", reason="recovering")
        return self.replica

    def vitals(self) -> Vitals:
        """Return the replica's monitoring statistics. Raises Problem `not_ready`.

        They visit all streams. Figures that took long are cached, so that they cost a hundredth of
        the time at most.
        """
        replica = self.live_replica()
        if self._vitals is None or time.monotonic() >= self._vitals_until:
            began = time.thread_time()
            self._vitals = replica.status.vitals()
            took_s = time.thread_time() - began
            kept_s = 100 * took_s if took_s > VITALS_S else 0.0
            self._vitals_until = time.monotonic() + kept_s
        return self._vitals

    def check_session(self, cluster_id: str | None) -> None:
        """Refuse a client of another cluster, whose Raft indexes and ids mean nothing here.

        Raises Problem `session_lost`, or `not_ready` while this node does not know its own cluster.
        """
        own = self.live_replica().status.clients_cluster_id if cluster_id is not None else None
        if own == cluster_id:
            return
        if own is None:
            raise Problem("not_ready", "this node does not know its cluster id yet")
        detail = f"this node belongs to cluster {own}, not to {cluster_id}: start a new session"
        raise Problem("session_lost", detail, cluster_id=own)

    def stream_config(self, stream: str) -> StreamConfig:
        """Return a stream's settings; empty if this node does not know the stream (yet)."""
        try:
            return self.live_replica().reads.stream_config(stream)
        except UnknownStream:
            return {}

    def with_public_name(self, receipt: Receipt) -> Receipt:
        """Return a receipt as clients get it: a topic's first partition is `NAME@0`."""
        if self.replica is None or not self.replica.topics.is_topic(receipt.stream):
            return receipt
        return replace(receipt, stream=self.replica.topics.public_name(receipt.stream))

    def check_not_topic(self, name: StreamName, advice: str) -> None:
        """Raise PartitionRequired if `name` means a topic; `advice` names the call to use."""
        topics = self.live_replica().topics
        if name.is_bare and topics.is_topic(name.stored):
            raise topics.partition_required(name.stored, advice)

    def _has_stream(self, stream: str) -> bool:
        try:
            self.live_replica().reads.find(stream)
        except Problem, ReplicationError:
            return False
        return True

    def record_read_error(self, stream: str, error: BaseException) -> None:
        """Log and count an unexpected error in decoding or converting a stream's records.

        Problem and ReplicationError are expected, and ignored.
        """
        is_refusal = isinstance(error, Problem | ReplicationError)
        if isinstance(error, Exception) and not is_refusal and self.replica is not None:
            report(self.replica.measures, "conversion", stream, error)

    @contextmanager
    def track_read_errors(self, stream: str) -> Iterator[None]:
        """Pass any exception raised in the block to `record_read_error`, then re-raise it."""
        try:
            yield
        except Exception as error:
            self.record_read_error(stream, error)
            raise

    def request_id(self, given: str | None) -> str:
        """Return the client's request id if it is well-formed, else a new one."""
        if given is not None and _REQUEST_ID.fullmatch(given):
            return given
        return f"{self._prefix}-{next(self._numbers):x}"

    def wake_if_idle(self) -> None:
        """End `wait_idle` if no request is in flight."""
        if self._idle is not None and not self.in_flight and not self._idle.done():
            self._idle.set_result(None)

    async def wait_idle(self) -> None:
        """Wait until no request is in flight, after `stop_accepting`."""
        if self.in_flight:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle

    @contextmanager
    def track_long_poll(
        self,
        connection: asyncio.BaseTransport,
        caller: Caller,
        must_leave: Callable[[], bool] | None = None,
        *,
        kind: PollKind = "read",
        stream: str | None = None,
    ) -> Iterator[None]:
        """Register the current task as a long poll; a connection has at most one.

        Losing the connection cancels the read. It ends with `shutting_down` when the node stops
        or it `must_leave`, and with `unauthenticated` when the caller's token expires or is
        revoked. Raises Problem `throttled` if too many reads wait.
        """
        task = asyncio.current_task()
        assert task is not None
        self.readers.check_room(kind, self.config.polls_max)
        self.check_stopping()
        self.polls[connection] = LongPoll(task, caller, must_leave)
        self.readers.add(connection, kind, stream)
        try:
            yield
        except asyncio.CancelledError:
            end = self.read_end_error(caller)
            if end is None and must_leave is not None and must_leave():
                end = Problem("shutting_down", "this node gets no new records; try another node")
            if end is None or task.cancelling() != 1:
                raise
            task.uncancel()
            raise end from None
        finally:
            del self.polls[connection]
            self.readers.discard(connection)

    def stop_accepting(self) -> None:
        """Refuse all further requests, and end the waiting reads."""
        self.stopping = True
        for poll in self.polls.values():
            poll.task.cancel()

    def read_end_error(self, caller: Caller) -> Problem | None:
        """Return the error that must end the caller's reads now, or None.

        Reads end when the node is stopping, or when the token is revoked or expired.
        """
        try:
            self.check_stopping()
            self.access.check_valid(caller)
        except Problem as problem:
            return problem
        except NotReady:
            pass  # it will be known soon, and no data is sent until then
        return None

    def check_tokens(self) -> None:
        """End the waiting reads whose tokens were revoked or have expired. Called periodically."""
        for poll in self.polls.values():
            if self.read_end_error(poll.caller) is not None and not poll.task.cancelling():
                poll.task.cancel()
        self.access.evict_revoked_callers()

    def check_fitness(self) -> None:
        """Update `fitness`, and end the HTTP subscriptions that must leave. Called periodically."""
        if self.replica is not None:
            now = asyncio.get_running_loop().time()
            self.fitness.update(self.replica.status, self.config.election_timeout_max / 1000, now)
        if self.fitness.unfit:
            for poll in self.polls.values():
                if poll.must_leave is not None and poll.must_leave() and not poll.task.cancelling():
                    poll.task.cancel()

    def check_stopping(self) -> None:
        """Raise Problem `shutting_down` if the node is stopping."""
        if self.stopping:
            raise Problem("shutting_down", "this node is stopping; try another node")
