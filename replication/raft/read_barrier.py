"""Linearizable reads on any node: get a Raft index from the leader, and read once it is applied.

Callers that arrive while a request is in flight share the next one: the response to the current one
may be older than a write that was acknowledged before they arrived. So a request is sent after all
of its reads began, and its term confirms the leader for them.
"""

from __future__ import annotations

from collections.abc import Callable

from ..runtime import clock
from .core import RaftCore
from .gate import Gate
from .messages import ReadIndexReply, ReadIndexRequest

OnReadIndex = Callable[["int | None"], None]

ASK_AGAIN_S = 0.25
"""Time after which a request is repeated: it may be lost with a connection or a leader."""
LATE_S = 1.0
"""Time for which a follower without a leader still waits: a slow leader may yet respond."""


class ReadBarrier:
    def __init__(self, core: RaftCore, gate: Gate, token: str) -> None:
        self._core = core
        self._gate = gate
        # Numbers start at this process's random `token`, so that a late response to the previous
        # process is not mistaken for a current one.
        self._request = int(token[:12], 16)
        self._first_request = self._request
        """First request sent for the current waiters; a late response to it is still valid."""
        self._asked_at = 0.0
        self._asked: str | None = None
        """The leader at the time of the last request."""
        self._asking: list[OnReadIndex] = []
        self._next: list[OnReadIndex] = []

    @property
    def is_requested(self) -> bool:
        """True if any read is waiting for a read index."""
        return bool(self._asking or self._next)

    def ask(self, callback: OnReadIndex) -> None:
        """Call `callback` with a Raft index covering all acknowledged writes; None if no leader."""
        self._next.append(callback)
        if not self._asking:
            self.poll()

    def poll(self) -> None:
        """Request a read index for waiting reads; retry after a timeout or a leader change."""
        if self._asking:
            if self._is_resend_due():
                self._send()
        elif self._next:
            self._asking, self._next = self._next, []
            self._first_request = self._request + 1
            self._send()

    def _is_resend_due(self) -> bool:
        leader, waited_s = self._core.leader_id(), clock.now() - self._asked_at
        if leader is None and self._asked != self._core.node_id:
            return waited_s > LATE_S
        return leader != self._asked or waited_s > ASK_AGAIN_S

    def _send(self) -> None:
        self._request += 1
        self._asked_at = clock.now()
        request = self._request
        leader = self._asked = self._core.leader_id()
        if self._core.is_leader:
            self._core.read_index(lambda index: self.on_reply(ReadIndexReply(request, index)))
        elif leader is not None:
            self._gate.post(leader, ReadIndexRequest(request, self._confirmed_term()))
        else:
            self.on_reply(ReadIndexReply(request, None))

    def _confirmed_term(self) -> int:
        """Return the term that a request confirms to the leader, or 0 to ask for a round.

        A node that is not `synced` yet needs the round's heartbeat, or it would refuse the read.
        """
        is_serving = self._core.synced and self._core.members.fenced_by is None
        return self._core.term() if is_serving else 0

    def on_request(self, peer: str, message: ReadIndexRequest) -> None:
        """Respond to a follower's request."""

        def callback(index: int | None) -> None:
            self._gate.post(peer, ReadIndexReply(message.request, index))

        self._core.read_index_for(peer, message.term, callback)

    def on_reply(self, reply: ReadIndexReply) -> None:
        if not self._first_request <= reply.request <= self._request:
            return
        if reply.index is None and reply.request != self._request:
            return  # a newer request is in flight, maybe to another leader
        completed, self._asking = self._asking, []
        for callback in completed:
            callback(reply.index)
