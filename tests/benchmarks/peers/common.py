"""Helpers for the compared systems: process management, and pipelined batches."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ClassVar, Protocol

from cute_logger.commands.bench.target import Acknowledged, Sender
from support.ports import free_ports

STOP_S = 20.0


def worker_of(name: str) -> tuple[str, ...]:
    return (sys.executable, "-m", "benchmarks.peers.worker", name)


def values_in(batch_bytes: int, value_bytes: int, values_max: int) -> int:
    return max(1, min(values_max, batch_bytes // value_bytes))


class Processes:
    """Starts and stops named processes and their children, each in a session of its own."""

    def __init__(self) -> None:
        self._started: dict[str, subprocess.Popen[bytes]] = {}

    def start(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        with log.open("ab") as output:
            self._started[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**os.environ, **(variables or {})},
                cwd=log.parent,
                start_new_session=True,
            )

    def pids(self, *names: str) -> list[int]:
        """Return the pids in the named processes' sessions, or in all sessions."""
        sessions = {self._started[name].pid for name in names or self._started}
        return [pid for pid, session in _sessions() if session in sessions]

    async def kill(self, name: str) -> None:
        for pid in self.pids(name):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        await asyncio.to_thread(self._started[name].wait)

    async def stop(self) -> None:
        """Terminate all processes; kill those that do not exit."""
        for process in self._started.values():
            process.terminate()
        for name, process in self._started.items():
            try:
                await asyncio.to_thread(process.wait, STOP_S)
            except subprocess.TimeoutExpired:
                await self.kill(name)
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class ThreeNodes:
    """Base class for a three-node cluster of another system; subclasses implement `_start_node`."""

    ports_count: ClassVar[int] = 6
    """Number of ports for all nodes; the first three are for clients."""

    def __init__(self) -> None:
        self._processes = Processes()
        self._ports: list[int] = []
        self._folder = Path()

    def _prepare(self) -> None:
        """Set up shared resources before the first node starts."""

    def _start_node(self, i: int) -> None:
        raise NotImplementedError

    @property
    def servers(self) -> list[str]:
        """Return the addresses that clients connect to."""
        return [f"127.0.0.1:{port}" for port in self._ports[:3]]

    @property
    def pids(self) -> list[int]:
        return self._processes.pids()

    def pid_of(self, i: int) -> int:
        [pid] = self._processes.pids(f"n{i}")
        return pid

    async def start(self, folder: Path) -> None:
        self._ports = free_ports(self.ports_count)
        self._folder = folder
        self._prepare()
        for i in range(3):
            self._start_node(i)

    async def stop(self) -> None:
        await self._processes.stop()


def _sessions() -> list[tuple[int, int]]:
    """Return the pid and session id of every running process."""
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdecimal():
            with contextlib.suppress(OSError):
                fields = Path("/proc", entry, "stat").read_text().rpartition(")")[2].split()
                if fields[0] != "Z":
                    found.append((int(entry), int(fields[3])))
    return found


class AppendMany(Protocol):
    async def append_many(self, stream: str, values: Sequence[bytes]) -> None:
        """Return when all values are acknowledged."""


class _BatchSender:
    def __init__(self, target: AppendMany, stream: str, in_flight: int) -> None:
        self._target = target
        self._stream = stream
        self._room = asyncio.Semaphore(in_flight)
        self._tasks: set[asyncio.Task[None]] = set()

    async def send(self, values: Sequence[bytes], acknowledged: Acknowledged) -> None:
        await self._room.acquire()
        task = asyncio.create_task(self._append(values, acknowledged))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _append(self, values: Sequence[bytes], acknowledged: Acknowledged) -> None:
        try:
            await self._target.append_many(self._stream, values)
        except Exception as failure:  # in the words of whatever client it is
            acknowledged(failure)
        else:
            acknowledged(None)
        finally:
            self._room.release()

    async def finish(self) -> None:
        await asyncio.gather(*self._tasks)


@asynccontextmanager
async def batches(target: AppendMany, stream: str, in_flight: int) -> AsyncIterator[Sender]:
    """Yield a sender that keeps several `append_many` calls in flight."""
    sender = _BatchSender(target, stream, in_flight)
    try:
        yield sender
    finally:
        await sender.finish()
