"""Bit flips on the disk of one stopped node.

The node must recover without an operator: it starts, becomes ready and serves correct data. Either
it did not need the damaged bytes, or it repaired them from the other nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import aiohttp

from .arena import Arena
from .load import Load

REPAIR_S: Final = 120.0

Damage: TypeAlias = Callable[[Arena, Load, str], Awaitable[None]]


def flip_random_bit(folder: Path, pattern: str) -> None:
    """Flip one bit in a random non-empty file."""
    path = random.choice([each for each in folder.rglob(pattern) if each.stat().st_size])
    position = random.randrange(path.stat().st_size)
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0] ^ 1 << random.randrange(8)
        file.seek(position)
        file.write(bytes([byte]))


def _newest(data: Path, pattern: str) -> Path:
    """Return the last folder by name that matches `pattern`, or `data` for an empty pattern.

    Among stream folders, that is the one of the load's stream, which was created last.
    """
    return max(data.glob(pattern)) if pattern else data


async def flip_bit(arena: Arena, load: Load, name: str, *, folder: str, pattern: str) -> None:
    """Flip a bit in a file of the stopped node `name`, restart it, and check what it serves."""
    flip_random_bit(_newest(arena.cluster.data_of(name), folder), pattern)
    logged = len(arena.cluster.log_of(name))
    await _start_and_serve(arena, load, name)
    was_set_aside = "setting it aside" in arena.cluster.log_of(name)[logged:]
    load.remarks.append("fetched anew" if was_set_aside else "served all")


async def tear_log(arena: Arena, load: Load, name: str) -> None:
    """Append garbage to the newest log file, as a torn write would."""
    newest = max((arena.cluster.data_of(name) / "wal").glob("*.wal"))
    with newest.open("ab") as file:
        file.write(random.randbytes(random.randrange(1, 4096)))
    await _start_and_serve(arena, load, name)


async def _start_and_serve(arena: Arena, load: Load, name: str) -> None:
    """Start the node, wait until it is ready, and check that all nodes serve the same records."""
    arena.cluster.start(name)
    assert await _is_ready(arena, name), f"{name} ended\n{arena.cluster.log_of(name)[-2000:]}"
    right, *others = await load.served_by(*arena.cluster.urls)
    assert others == [right] * len(others), f"{name} serves wrong bytes"


async def _is_ready(arena: Arena, name: str) -> bool:
    """Wait for the node to be ready; False if its process ends instead."""
    async with (
        asyncio.timeout(REPAIR_S),
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=30)) as session,
    ):
        while arena.is_running(name):
            with contextlib.suppress(OSError, aiohttp.ClientError):
                async with session.get(f"{arena.cluster.url(name)}/readyz") as answer:
                    if answer.status == 200:
                        return True
            await asyncio.sleep(0.02)
    return False


DAMAGES: Final[dict[str, Damage]] = {
    "log": partial(flip_bit, folder="wal", pattern="*.wal"),
    "log's end": tear_log,
    "segment": partial(flip_bit, folder="streams/*", pattern="*.log"),
    "index": partial(flip_bit, folder="streams/*", pattern="*.index"),
    "checkpoint": partial(flip_bit, folder="", pattern="checkpoint"),
    "mark": partial(flip_bit, folder="", pattern="node"),
    "format": partial(flip_bit, folder="", pattern="format"),
}
