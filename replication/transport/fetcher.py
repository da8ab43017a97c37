"""The fetcher: runs generator-based tasks that read snapshot or repair data from other nodes.

A task is a generator: it yields what it waits for, and is sent the result.

    answer = yield fetcher.ask(peer, RepairRead, …)     the node's response, None on timeout
    result = yield job                                  what the job returns, on the streams thread
    yield Pause(until)
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from ..raft.messages import Message, RepairData, RepairRead, SnapshotData, SnapshotRead
from ..runtime import clock
from ..runtime.runtime import Jobs, WorkerThread

PIECE_BYTES = 256 << 10
"""The bytes requested at a time; this bounds the delay to other disk work on both nodes."""
RESPONSE_S = 1.0
"""Response timeout: the response or the request may be lost with a connection."""


@dataclass(slots=True)
class PendingRequest:
    """A request sent to a peer; a task yields it to wait for the response."""

    peer: str
    question: RepairRead | SnapshotRead
    response: RepairData | SnapshotData | None = None


@dataclass(frozen=True, slots=True)
class Pause:
    """A delay; a task yields it to sleep until the `clock.now` time `until`."""

    until: float


DiskJob: TypeAlias = Callable[[], Any]
Steps: TypeAlias = Generator[PendingRequest | Pause | DiskJob, Any]


class GiveUp(Exception):
    """Raised by a fetcher task to end itself when it cannot continue."""


class Fetcher:
    """Drives one generator at a time, and owns its outstanding requests.

    Responses and job results for a generator that was abandoned are ignored.
    """

    def __init__(
        self, jobs: Jobs, post: Callable[[str, Message], object], first_request: int = 0
    ) -> None:
        """`post` sends a message to a node; requests are numbered from `first_request` + 1 on."""
        self._jobs = jobs
        self._post = post
        self._steps: Steps | None = None
        self._asked: dict[int, PendingRequest] = {}
        """Requests whose responses the task has not consumed yet, by request number."""
        self._awaited: PendingRequest | None = None
        self._asked_at = 0.0
        self._request = first_request

    @property
    def is_busy(self) -> bool:
        return self._steps is not None

    @property
    def awaited_peer(self) -> str | None:
        return self._awaited.peer if self._awaited is not None else None

    def begin(self, steps: Steps) -> None:
        """Start the generator `steps` as the current task, abandoning any previous one."""
        self.give_up()
        self._steps = steps
        self._advance(None)

    def give_up(self) -> None:
        """Abandon the current task; late responses are ignored."""
        self._steps = self._awaited = None
        self._asked.clear()

    def ask(
        self, peer: str, question: Callable[..., RepairRead | SnapshotRead], *what: int | None
    ) -> PendingRequest:
        """Send `question(request number, *what)` to `peer`; yield the result to await the reply."""
        self._request += 1
        asked = self._asked[self._request] = PendingRequest(peer, question(self._request, *what))
        self._send(asked)
        return asked

    def _send(self, asked: PendingRequest) -> None:
        self._asked_at = clock.now()
        self._post(asked.peer, asked.question)

    def on_response(self, peer: str, response: RepairData | SnapshotData) -> bool:
        """Accept a peer's response; return False if it matches no outstanding request."""
        asked = self._asked.get(response.request)
        if asked is None or asked.peer != peer or asked.response is not None:
            return False
        asked.response = response
        if asked is self._awaited:
            self._advance(self._take_response(asked))
        return True

    def forget(self, asked: PendingRequest) -> None:
        """Drop a request that the task will not wait for, or no longer."""
        self._asked.pop(asked.question.request, None)

    def stop_waiting(self, now: float) -> None:
        """If the awaited response has timed out, resume the task with None."""
        if self._awaited is not None and now - self._asked_at > RESPONSE_S:
            self._advance(self._take_response(self._awaited))

    def resend_if_overdue(self) -> None:
        """If the awaited response has timed out, resend all outstanding requests."""
        if self._awaited is not None and clock.now() - self._asked_at > RESPONSE_S:
            for asked in self._asked.values():
                if asked.response is None:
                    self._send(asked)

    def _take_response(self, asked: PendingRequest) -> RepairData | SnapshotData | None:
        self._awaited = None
        del self._asked[asked.question.request]
        return asked.response

    def _advance(self, result: Any) -> None:
        """Resume the task with `result`, and run it until it has to wait or ends."""
        while (steps := self._steps) is not None:
            try:
                step = steps.send(result)
            except StopIteration, GiveUp:
                self.give_up()
                return
            if isinstance(step, Pause):
                self._jobs.call_at(step.until, partial(self._resume, steps, None))
                return
            if not isinstance(step, PendingRequest):
                self._jobs.run(WorkerThread.STREAMS, step, partial(self._on_job_done, steps))
                return
            if step.response is None:
                self._awaited = step
                return
            result = self._take_response(step)

    def _on_job_done(self, steps: Steps, done: Future[Any]) -> None:
        """Resume the task with a disk job's result.

        The job's exception, if any, is raised even if the task was abandoned.
        """
        self._resume(steps, done.result())

    def _resume(self, steps: Steps, result: Any) -> None:
        if steps is self._steps:
            self._advance(result)
