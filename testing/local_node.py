"""One node of a test cluster: a child process and its faults."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from math import inf
from subprocess import TimeoutExpired
from typing import Final

from ..commands.local_cluster import NodeLayout, node_command, open_log
from .node_process import FAULTY_NODE, ChildProcess, start_process
from .platforms import wait_until_stopped
from .request_fault import LOSSES, RequestFault

STOP_S: Final = 30.0
DELAY_S_MAX: Final = 3600
CLEARING: Final = "cute-cluster.clearing"
"""Name of a marker stream. While it exists, test nodes allow deleting immutable streams."""


class LocalNode:
    """A node's process and its faults, which persist across restarts."""

    def __init__(self, place: NodeLayout, places: Sequence[NodeLayout]) -> None:
        self.place = place
        self.is_paused = False
        self.cut_off_from: frozenset[str] = frozenset()
        self.sync_delay_s = 0.0
        self._link_delays_s: Mapping[str, float] = {}
        self._clock_shift_ns = 0
        self._request_faults: list[RequestFault] = []
        self._command = node_command(FAULTY_NODE, place, places)
        self._process: ChildProcess | None = None
        self._unconfirmed = 0
        """Number of fault updates that the node's process has not acknowledged yet."""

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def has_hung_disk(self) -> bool:
        return self.sync_delay_s == inf

    @property
    def can_apply(self) -> bool:
        """False while a fault keeps the node from applying the entries that it receives."""
        holds = [fault for fault in self._request_faults if fault.holds_back(self.place.id)]
        return not any(fault.is_active for fault in holds) and not self.has_hung_disk

    def start(self) -> None:
        """Start the process if it does not run, without waiting for it."""
        if self.is_running:
            return
        is_restart = self._process is not None
        self.kill()  # a process that has ended by itself still has its pipes
        with open_log(self.place) as log:
            self._process = start_process(self.place.id, self._command, log, is_restart=is_restart)
        self._unconfirmed = 0
        self._send_faults()

    def kill(self) -> None:
        """Kill the process as `kill -9` does, and wait until it is gone."""
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
            for pipe in (self._process.stdin, self._process.stdout):
                assert pipe is not None
                pipe.close()
            self.is_paused = False

    def stop(self) -> None:
        """Stop the process gracefully, or kill it if that fails."""
        if (
            self._process is not None
            and self.is_running
            and not (self.is_paused or self.has_hung_disk)
        ):
            self._process.send_signal(signal.SIGTERM)
            with suppress(TimeoutExpired):
                self._process.wait(STOP_S)
        self.kill()

    def wipe(self) -> None:
        """Remove the data folder of a node that does not run."""
        shutil.rmtree(self.place.data)

    def pause(self) -> None:
        if self._process is not None and self.is_running:
            self._process.send_signal(signal.SIGSTOP)
            # SIGSTOP is asynchronous. Only a fully stopped process ends with the tests' process.
            wait_until_stopped(self._process.pid)
            self.is_paused = True

    def resume(self) -> None:
        if self._process is not None and self.is_paused:
            self._process.send_signal(signal.SIGCONT)
            self.is_paused = False
            self._wait_for_ack()

    def cut_off(self, others: Iterable[str]) -> None:
        """Cut the node off from exactly the nodes in `others`, replacing any earlier partition."""
        self.cut_off_from = frozenset(others)
        self._update_faults()

    def shift_clock(self, seconds: float) -> None:
        """Set the node's wall clock `seconds` ahead of the true time."""
        self._clock_shift_ns = int(seconds * 1e9)
        self._update_faults()

    def delay_syncs(self, seconds: float) -> None:
        """Add `seconds` to each fsync; if infinite, writes block too."""
        self.sync_delay_s = seconds
        self._update_faults()

    def delay_links(self, seconds_by_peer: Mapping[str, float]) -> None:
        self._link_delays_s = seconds_by_peer
        self._update_faults()

    def set_request_faults(self, faults: Iterable[RequestFault]) -> None:
        """Replace the faults of requests. The node still takes notes on a loss that has ended."""
        self._request_faults = [each for each in faults if each.is_active or each.kind in LOSSES]
        self._update_faults()

    def _update_faults(self) -> None:
        if self.is_running:
            self._send_faults()
            self._unconfirmed += 1
            if not self.is_paused:
                self._wait_for_ack()

    def _send_faults(self) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        faults = {
            "node": self.place.id,
            "cut_off_from": [*self.cut_off_from],
            "clock_shift_ns": self._clock_shift_ns,
            "sync_delay_s": self.sync_delay_s,
            "link_delays_s": self._link_delays_s,
            "request_faults": [asdict(fault) for fault in self._request_faults],
        }
        with suppress(BrokenPipeError):  # it has just ended
            self._process.stdin.write(json.dumps(faults).encode() + b"\n")

    def _wait_for_ack(self) -> None:
        """Wait until the node's process has acknowledged all fault updates, or has exited."""
        assert self._process is not None
        assert self._process.stdout is not None
        while self._unconfirmed and self._process.stdout.readline():
            self._unconfirmed -= 1
