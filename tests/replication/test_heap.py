"""Large blocks stay out of glibc's heap while a node is crowded, and only then."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

from support.waiting import DEADLINE_S

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc"),
]

# In a process of its own, since the heap's options affect all threads.
PROGRAM = """
import asyncio
from cute_logger.replication.runtime.memory import spare_memory_in_crowds, trim_after_bursts

def is_in_heap():
    blocks = [bytes(3 << 20) for _ in range(8)]  # more than the heap has free
    with open("/proc/self/maps") as maps:
        ranges = [line.split()[0].split("-") for line in maps if "[heap]" in line]
    return any(int(start, 16) <= id(blocks[-1]) < int(end, 16) for start, end in ranges)

def heap_end():
    with open("/proc/self/maps") as maps:
        return max(int(line.split()[0].split("-")[1], 16) for line in maps if "[heap]" in line)

def keeps_free_end():
    blocks = [bytes(3 << 20) for _ in range(8)]
    end = heap_end()
    del blocks[4:]
    return heap_end() == end

async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)

async def main():
    is_crowded = False
    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(trim_after_bursts()),
            group.create_task(spare_memory_in_crowds(lambda: is_crowded)),
        ]
        await asyncio.sleep(0)
        assert is_in_heap()
        is_crowded = True
        await until(lambda: not is_in_heap())
        is_crowded = False
        await until(is_in_heap)
        assert keeps_free_end()
        for task in tasks:
            task.cancel()

asyncio.run(main())
"""


def test_large_blocks_are_mapped_only_in_a_crowd() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=DEADLINE_S)
