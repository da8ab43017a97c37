"""What all requests to a node share: its replica, its limits, and whether it is stopping."""

from __future__ import annotations

import asyncio
import itertools
import re
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol

from ....replication.errors import NotReady, UnknownStream
from ....replication.measures import Vitals
from ....replication.replica import Replica
from ....replication.tls.certificates import Certificates
from ....replication.types import StreamConfig
from ...config import NodeConfig
from ..problems import Problem
from .access import Access, Caller, root_tokens
from .audit import Audit
from .certificates import certificates_of
from .held_leases import HeldLeases
from .traffic import Traffic
from .turns import Turns

_REQUEST_ID = re.compile(r"[A-Za-z0-9._-]{1,64}", re.ASCII)
VITALS_S: Final = 0.02
"""Figures that took longer are used again."""


class Budget:
    """Bytes that may be held at a time for one purpose; more is refused, never queued."""

    def __init__(self, what: str, bytes_max: int) -> None:
        self._what = what
        self.bytes_max = bytes_max
        self.taken = 0

    def take(self, count: int, size: int = 0) -> None:
        """Count `count` bytes; raises Problem `throttled`, counting nothing, if it is too much.

        They are of something that has `size` bytes when it is whole. What is large leaves some room
        to what is small, so that slow large ones keep nobody out.
        """
        room = max(0, min(size, self.bytes_max - size) // 4)
        if self.taken + count + room > self.bytes_max:
            raise Problem(
                "throttled",
                f"{self._what} under way already hold {self.taken} bytes",
                limit_bytes=self.bytes_max,
            )
        self.taken += count

    def give_back(self, count: int) -> None:
        self.taken -= count
        assert self.taken >= 0


class Yielding(Protocol):
    """An open connection, as far as others need its place."""

    def give_way(self) -> None: ...


class Poll(NamedTuple):
    """A read that waits."""

    task: asyncio.Task[object]
    caller: Caller


class Context:
    """Lives as long as the node's server; `replica` is None until recovery is over."""

    def __init__(self, config: NodeConfig) -> None:
        """Raises ConfigError if a file that the settings name is not to be had."""
        self.config = config
        self.needs_restart_for: list[str] = []
        """Settings that were changed since the start and do not count yet."""
        self.access = Access(root_tokens(config), self.live_replica)
        self.audit = Audit()
        self.leases = HeldLeases(self.live_replica)
        self.certificates = certificates_of(config)
        self.replica: Replica | None = None
        self.stopping = False
        self.connections = 0
        self.idle: dict[Yielding, None] = {}
        """Open connections for whose clients the node waits, the longest first."""
        self.non_http: set[asyncio.Transport] = set()
        """Open connections that do not speak HTTP, or have not spoken yet."""
        self.bodies = Budget("request bodies", config.bodies_bytes_max)
        self.answers = Budget("answers", config.answers_bytes_max)
        self.line = asyncio.Lock()
        """Held by the one who looks next whether there is room for its answer, of all who wait."""
        self.under_way = 0
        """Requests that are being answered, waiting reads included."""
        self._idle: asyncio.Future[None] | None = None
        """Somebody waits until no request is under way."""
        self.unpacking = asyncio.Semaphore(1)
        """Held while a large batch is looked into: its records may take fifty times its bytes."""
        self.polls: dict[asyncio.BaseTransport, Poll] = {}
        """The reads that wait, each by its client's connection."""
        self.traffic = Traffic()
        self.turns = Turns()
        self.has_members: Callable[[str], bool] = lambda _: False
        """Has the group members that speak Kafka's protocol? The leader knows."""
        self._vitals: Vitals | None = None
        self._vitals_until = 0.0
        self._prefix = secrets.token_hex(4)
        self._numbers = itertools.count(1)

    def change(
        self, config: NodeConfig, roots: Sequence[str], certificates: Certificates | None
    ) -> None:
        """Go by these settings from now on, and by what their files hold. Raises BadCertificate,
        and changes nothing, if others would refuse only the new certificate.
        """
        if self.certificates is not None and certificates is not None:
            self.certificates.move(certificates)
        self.access.believe(roots)
        self.config = config
        self.bodies.bytes_max = config.bodies_bytes_max
        self.answers.bytes_max = config.answers_bytes_max

    @property
    def has_caught_up(self) -> bool:
        """Since it started; before that the node shows nothing."""
        return self.replica is not None and self.replica.reads.is_synced

    def live_replica(self) -> Replica:
        """Return the replica, or raise Problem `not_ready` while it recovers."""
        if self.replica is None:
            raise Problem("not_ready", "this node is reading its log", reason="recovering")
        return self.replica

    def vitals(self) -> Vitals:
        """Return what an operator watches of the replica. Raises Problem `not_ready`.

        Counting a long backlog of jobs keeps the loop from all else for half a second. Figures that
        took long are kept, so that at most a hundredth of the time goes into them.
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
        """Refuse who remembers another cluster: its indexes, producers and streams mean nothing
        here. Raises Problem `session_lost`, or `not_ready` while this node does not know its own.
        """
        own = self.live_replica().status.cluster_id if cluster_id is not None else None
        if own == cluster_id:
            return
        if own is None:
            raise Problem("not_ready", "this node has not heard of its cluster yet")
        detail = f"this node belongs to cluster {own}, not to {cluster_id}: begin a new session"
        raise Problem("session_lost", detail, cluster_id=own)

    def stream_config(self, stream: str) -> StreamConfig:
        """Return a stream's settings; none if it is not known here, apply has the last word."""
        try:
            return self.live_replica().reads.stream_config(stream)
        except UnknownStream:
            return {}

    def request_id(self, given: str | None) -> str:
        """Return the id the client gave if it is a decent one, else a new one."""
        if given is not None and _REQUEST_ID.fullmatch(given):
            return given
        return f"{self._prefix}-{next(self._numbers):x}"

    def begin(self) -> None:
        """Count one request as under way, until `end`."""
        self.under_way += 1

    def end(self) -> None:
        self.under_way -= 1
        if self._idle is not None and not self.under_way and not self._idle.done():
            self._idle.set_result(None)

    async def wait_idle(self) -> None:
        """Wait until no request is under way."""
        if self.under_way:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle

    @contextmanager
    def waiting(self, connection: asyncio.BaseTransport, caller: Caller) -> Iterator[None]:
        """Make room for the one read that waits on a client's connection.

        Whoever loses the connection cancels it; when the node stops it ends with `shutting_down`,
        when the caller's token ends with `unauthenticated`. Raises Problem `throttled` when too
        many wait.
        """
        task = asyncio.current_task()
        assert task is not None
        if len(self.polls) >= self.config.polls_max:
            raise Problem("throttled", f"{len(self.polls)} reads are waiting already")
        self.check_stopping()
        self.polls[connection] = Poll(task, caller)
        try:
            yield
        except asyncio.CancelledError:
            end = self.end_of(caller)
            if end is None or task.cancelling() != 1:
                raise
            task.uncancel()
            raise end from None
        finally:
            del self.polls[connection]

    def stop_intake(self) -> None:
        """From now on refuse what comes, and end the reads that wait."""
        self.stopping = True
        for poll in self.polls.values():
            poll.task.cancel()

    def end_of(self, caller: Caller) -> Problem | None:
        """Return why what this caller has open ends now; None if it goes on."""
        try:
            self.check_stopping()
            self.access.check_good(caller)
        except Problem as problem:
            return problem
        except NotReady:
            pass  # it will be known soon, and nothing is shown before
        return None

    def look_at_callers(self) -> None:
        """Called now and then: end the reads of those whose tokens are no good any more."""
        for poll in self.polls.values():
            if self.end_of(poll.caller) is not None:
                poll.task.cancel()
        self.access.forget()

    def check_stopping(self) -> None:
        """Raises Problem `shutting_down`."""
        if self.stopping:
            raise Problem("shutting_down", "this node is stopping; ask another one")
