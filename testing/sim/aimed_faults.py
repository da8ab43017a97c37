"""Faults that are triggered by what a program does: an append, a commit, or work on a record.

A client hides most faults that come at a random time. These reach the program's own error handling.
They only stall disks, break connections, and pause or kill processes, as real failures do.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from .calls import AFTER_JOB, TracedCall, appends_in_flight
from .nodes import Cluster, Node
from .programs import Program, ProgramProcess
from .system import tcp
from .system.kernel import kernel
from .traffic import Request, RequestParser

LOSSES: Final = ("lose-response", "lose-request")
LOST_TRIES: Final = (1, 1, 1, 2, 4, 8)
"""Numbers of consecutive tries that are lost; the larger ones outlast a program's own retries."""
SILENCES_S: Final = (0.5, 2.0, 12.0)
"""Times after which a connection that has lost an append is reset."""
LAG_S: Final = 2.0
"""Time for which a follower stays behind: longer than it waits before it reports a missing key."""
DELIVERY_S: Final = 0.1
"""Time in which a commit that was sent is usually stored."""
REPORT_S: Final = 0.03
"""Time in which a worker's client usually sends the commit of a finished job."""
TAKEOVER_S: Final = 4.0
"""Time that a standby gets to work after a frozen program's lease has expired."""
REACTION_S: Final = 3.0
"""Time that a program gets to react to a fault, before the fault counts as ended."""
SPAN_S_MAX: Final = 150.0
COUNTDOWN_MAX: Final = 16
"""The most occasions from one fault to the next of its kind."""


class Loss:
    """The loss of one process's appends, or of their responses, for a number of tries.

    A try is a call of the Python client with all its retries, or one request of another client.
    """

    def __init__(self, kind: str, process: ProgramProcess, chance: Random) -> None:
        self.tries_left = chance.choice(LOST_TRIES)
        self._is_delivered = kind == "lose-response"
        self._pid = process.pid
        self._silence_s = chance.choice(SILENCES_S)
        self._calls: list[TracedCall] = []
        self._deadline = kernel.scheduler.now + SPAN_S_MAX
        self.ends_at = self._deadline
        """The time at which the loss ends, unless another append comes first."""

    def apply(self, endpoint: tcp.Endpoint) -> bool:
        """Lose the append that `endpoint` is about to send; return False if the loss has ended."""
        now = kernel.scheduler.now
        if now > min(self.ends_at, self._deadline):
            return False
        calls = appends_in_flight(self._pid)
        is_same_try = any(call in self._calls for call in calls)
        if not is_same_try:
            if not self.tries_left:
                return False
            self.tries_left -= 1
            self._calls = calls
        endpoint.sever(self._silence_s, still_sends=self._is_delivered)
        self.ends_at = now + self._silence_s + REACTION_S
        return True


@dataclass(frozen=True, slots=True)
class Lag:
    """A follower whose disk stalls. If its messages were late instead, clients would leave it."""

    node: Node
    until: float
    gets_all_reads: bool
    """True if the programs' reads at other nodes fail, so that their clients move to this one."""


class AimedFaults:
    """Watches the programs, and injects one seed's `AIMED_FAULTS`."""

    def __init__(self, cluster: Cluster, chance: Random) -> None:
        self.count = 0
        self.last_until = 0.0
        """The time at which all faults so far will have ended."""
        self._cluster = cluster
        self._chance = chance
        self._kinds: list[str] = []
        self._begin_until = 0.0
        self._nodes = {node.machine: node for node in cluster.nodes}
        self._parsers: defaultdict[tcp.Endpoint, RequestParser] = defaultdict(RequestParser)
        self._countdowns: dict[tuple[str, str, str], int] = {}
        self._losses: dict[ProgramProcess, Loss] = {}
        self._leases_s: dict[ProgramProcess, float] = {}
        self._lag: Lag | None = None
        self._last_read_at: Node | None = None

    def begin(self, kinds: list[str], programs: list[Program], until: float) -> None:
        """Let faults of these kinds begin up to the virtual time `until`."""
        self._kinds = kinds
        self._begin_until = until
        tcp.send_hooks.append(self._before_send)
        for program in programs:
            program.step_hooks.append(self._before_step)

    def _is_active(self, kind: str) -> bool:
        return kind in self._kinds and kernel.scheduler.now < self._begin_until

    def _is_due(self, kind: str, process: ProgramProcess, occasion: str) -> bool:
        """Count an occasion for a fault, and return whether to inject it now.

        Each program and type of occasion has its own count, so rare ones get their share.
        """
        if not self._is_active(kind):
            return False
        key = kind, process.program.name, occasion
        left = self._countdowns.get(key) or round(COUNTDOWN_MAX ** self._chance.random())
        self._countdowns[key] = left - 1
        return left == 1

    def _before_step(self, process: ProgramProcess, step: str) -> None:
        if step != AFTER_JOB:
            self._maybe_freeze(process, step)
        elif process.program.crashes and self._is_active("kill-at-commit"):
            # Computing takes no time, so a side effect here would always overtake the commit.
            kernel.sleep(REPORT_S)

    def _before_send(self, endpoint: tcp.Endpoint, data: bytes) -> None:
        process = kernel.process
        node = self._nodes.get(endpoint.target)
        if self._lag is not None and kernel.scheduler.now >= self._lag.until:
            self._lag = None
        if not isinstance(process, ProgramProcess):
            return
        if node is None:
            self._maybe_freeze(process, f"sends to {endpoint.target.name}")
        elif request := self._parsers[endpoint].parse(data):
            if request.lease_s is not None:
                self._leases_s[process] = max(request.lease_s, self._leases_s.get(process, 0.0))
            if request.reads:
                self._steer_read(endpoint, node)
            if request.appends:
                self._maybe_freeze(process, "appends")
                self._maybe_lag(process, request)
                self._maybe_lose(process, request, endpoint)
            if request.commits:
                self._maybe_kill(process, request, endpoint)

    def _maybe_lose(
        self, process: ProgramProcess, request: Request, endpoint: tcp.Endpoint
    ) -> None:
        loss = self._losses.pop(process, None) or self._new_loss(process, request)
        if loss is not None and loss.apply(endpoint):
            self._losses[process] = loss
            self.last_until = max(self.last_until, loss.ends_at)

    def _new_loss(self, process: ProgramProcess, request: Request) -> Loss | None:
        due = [kind for kind in LOSSES if self._is_due(kind, process, request.target)]
        if not due:
            return None
        kind = self._chance.choice(due)
        loss = Loss(kind, process, self._chance)
        name = process.program.name
        if loss.tries_left == 1:
            appends = f"the next append of {name}"
        else:
            appends = f"up to {loss.tries_left} appends of {name}, until it exits or idles"
        self._log(f"{kind}: {appends}", 0.0)
        return loss

    def _maybe_lag(self, process: ProgramProcess, request: Request) -> None:
        if self._lag is not None or not self._is_due("lag-follower", process, request.target):
            return
        leader = self._cluster.leader()
        followers = [node for node in self._cluster.nodes if node is not leader]
        read_at = [node for node in followers if node is self._last_read_at]
        node = self._chance.choice(read_at or followers)
        until = kernel.scheduler.now + LAG_S
        node.machine.slow_writes.add(LAG_S, until)
        node.machine.slow_syncs.add(LAG_S, until)
        gets_all_reads = self._chance.random() < 0.5
        self._lag = Lag(node, until, gets_all_reads)
        reads = ", and reads at other nodes fail" if gets_all_reads else ""
        self._log(f"lag-follower: {node.id} for {LAG_S} s{reads}", LAG_S)

    def _steer_read(self, endpoint: tcp.Endpoint, node: Node) -> None:
        self._last_read_at = node
        if self._lag is not None and self._lag.gets_all_reads and node is not self._lag.node:
            endpoint.sever(tcp.LATENCY_S, still_sends=False)

    def _maybe_kill(
        self, process: ProgramProcess, request: Request, endpoint: tcp.Endpoint
    ) -> None:
        if not (
            process.program.crashes and self._is_due("kill-at-commit", process, request.target)
        ):
            return
        is_delivered = self._chance.random() < 0.7
        if not is_delivered:
            endpoint.sever(DELIVERY_S, still_sends=False)
        # It does nothing more, but its connection stays open until the node has read the commit.
        process.paused_until = kernel.scheduler.now + 2 * DELIVERY_S
        kernel.scheduler.after(DELIVERY_S, partial(_kill, process))
        fate = "is sent" if is_delivered else "is lost"
        self._log(f"kill-at-commit: the commit of {process.program.name} {fate}", DELIVERY_S)

    def _maybe_freeze(self, process: ProgramProcess, step: str) -> None:
        """Freeze the calling process before `step`, until a standby can have replaced it."""
        program = process.program
        if process not in self._leases_s or not program.crashes:
            return
        if self._is_due("freeze-consumer", process, step):
            span_s = min(self._leases_s[process] + TAKEOVER_S, SPAN_S_MAX)
            text = f"freeze-consumer: {program.name} for {span_s:.1f} s, before it {step}"
            self._log(text, span_s)
            process.paused_until = kernel.scheduler.now + span_s
            kernel.sleep(0)

    def _log(self, text: str, span_s: float) -> None:
        self.count += 1
        self.last_until = max(self.last_until, kernel.scheduler.now + span_s + REACTION_S)
        kernel.log(text, "FAULT")


def _kill(process: ProgramProcess) -> None:
    if process.is_alive:
        process.program.kill("kill-at-commit")
