"""Measuring the nodes and the commands during each step. Needs Linux."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Container, Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path
from subprocess import DEVNULL, Popen
from tempfile import TemporaryFile

import aiohttp

from cute_logger.testing.cluster import CUTE, ProcessCluster

from .calls import Failure, NodeCalls
from .results import Step

STEP_S_MAX = 1800
_POLL_S = 0.02


class Monitor:
    def __init__(self, cluster: ProcessCluster, http: aiohttp.ClientSession) -> None:
        self._cluster = cluster
        self._http = http
        self._step = Step("start")
        self._term: int | None = None
        self._longest_ms: dict[int, float] = {}
        """The longest iteration so far, by process id."""

    async def measure(self, action: Callable[[], Awaitable[None]]) -> Step:
        """Run one step, and record what fails. A node that has exited is started again."""
        step = self._step = Step(action.__name__)
        began = time.monotonic()
        with self.recording_errors():
            async with asyncio.timeout(STEP_S_MAX):
                await action()
        step.seconds = time.monotonic() - began
        terms = []
        for name, process in self._cluster.processes.items():
            with self.recording_errors():
                if process.poll() is not None:
                    self._cluster.start(name)
                    raise Failure(f"{name} has exited with {process.returncode}")
                terms.append(await self.observe(name, process.pid, self._cluster.url(name)))
        if terms:
            step.elections = max(terms) - (self._term or max(terms))
            self._term = max(terms)
        return step

    @contextmanager
    def recording_errors(self) -> Iterator[None]:
        """Add an exception to the current step's failures, and continue after the block."""
        try:
            yield
        except Exception as error:
            self._step.errors.append(f"{type(error).__name__}: {error}")

    async def observe(self, name: str, pid: int, url: str) -> int:
        """Record a node's peaks since the last call, and return its term."""
        self._step.node_mib[name] = _peak_mib(pid)
        _reset_peak(pid)
        metrics = await NodeCalls(self._http, url).metrics()
        longest_ms = 1000 * metrics["cute_event_loop_stall_seconds_max"]
        if longest_ms > self._longest_ms.get(pid, 0):
            self._step.iteration_ms[name] = self._longest_ms[pid] = longest_ms
        return int(metrics["cute_term"])

    async def cute(self, *words: str, codes: Container[int] = (0,)) -> None:
        """Run a command; record its peak memory, and an exit code that is not in `codes`."""
        name = " ".join(takewhile(lambda word: word[0].isalpha(), words))
        peaks = self._step.command_mib
        variables = os.environ | {"CUTE_SERVER": ",".join(self._cluster.urls)}
        with TemporaryFile() as output:
            process = Popen(  # it is polled
                [*CUTE, *words], stdin=DEVNULL, stdout=output, stderr=output, env=variables
            )
            try:
                while process.poll() is None:
                    with suppress(IndexError):  # it has just exited
                        peaks[name] = max(peaks.get(name, 0), _peak_mib(process.pid))
                    await asyncio.sleep(_POLL_S)
            finally:
                process.kill()
                process.wait()
            if process.returncode not in codes:
                output.seek(max(0, output.seek(0, os.SEEK_END) - 500))
                ending = output.read().decode(errors="replace").strip()
                self._step.errors.append(f"cute {name} exited with {process.returncode}: {ending}")


def _peak_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def _reset_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")
