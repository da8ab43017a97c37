"""The command `cute up` as a child process, for the tests of that command."""

from __future__ import annotations

import asyncio
import json
import random
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cute_logger.testing.cluster import NO_SYSTEM_CAS
from support.command import start_cute
from support.ports import is_free
from support.waiting import DEADLINE_S

READY_S = 60


@dataclass(slots=True)
class Up:
    process: asyncio.subprocess.Process
    lines: list[str]
    """The lines that the command printed before it was ready."""
    ready: dict[str, Any]
    """The JSON line that the command prints when it is ready."""

    @property
    def urls(self) -> list[str]:
        return [node["http"] for node in self.ready["nodes"]]

    @property
    def server(self) -> str:
        return ",".join(self.urls)

    def node(self, node_id: str) -> dict[str, Any]:
        return next(node for node in self.ready["nodes"] if node["id"] == node_id)

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Stop the command with a signal, and return its exit code."""
        if self.process.returncode is None:
            self.process.send_signal(number)
        async with asyncio.timeout(DEADLINE_S):
            await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode


@asynccontextmanager
async def running_up(data: Path, *, nodes: int = 3, **variables: str) -> AsyncIterator[Up]:
    base = free_port_range(nodes)
    ports = ("--http-port", str(base), "--raft-port", str(base + nodes))
    process = await start_cute(
        "up", "--nodes", str(nodes), "--data", str(data), *ports, **NO_SYSTEM_CAS | variables
    )
    assert process.stdout is not None
    lines: list[str] = []
    try:
        async with asyncio.timeout(READY_S):
            while not (line := (await process.stdout.readline()).decode()).startswith("{"):
                assert line, "it ended before it was ready"
                lines.append(line)
        up = Up(process, lines, json.loads(line))
        yield up
        await up.stop()
    finally:
        if process.returncode is None:
            # The second signal makes it kill its nodes.
            process.terminate()
            process.terminate()
            await process.wait()


def free_port_range(nodes: int) -> int:
    """Return a port that is followed by two free ports per node."""
    for _ in range(100):
        base = random.randrange(10_000, 17_900)
        if all(is_free(base + i) for i in range(1, 2 * nodes + 1)):
            return base
    raise AssertionError("no free ports in a row")
