"""A backup command does not keep the pieces that its threads have read and freed."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from support.waiting import DEADLINE_S

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc"),
]

# In a process of its own, since the heap's options affect all threads.
PROGRAM = """
import sys, threading
from cute_logger.commands.backup.location import IN_FLIGHT_MAX, read_ahead
from cute_logger.commands.cli.main import run
from cute_logger.replication.runtime.platforms import resident_bytes

PIECE = 16 << 20
together = threading.Barrier(IN_FLIGHT_MAX)

def read(size):
    if size < PIECE:
        together.wait()  # small files are still read at once, which starts all threads
    return b"x" * size

run(["backup", "ls", sys.argv[1]])
before = resident_bytes()
sizes = [1000] * IN_FLIGHT_MAX + [PIECE] * 24
print(max(resident_bytes() - before for _ in read_ahead(read, sizes, int)) // PIECE)
"""


def test_memory_follows_the_pieces_in_use(tmp_path: Path) -> None:
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM, tmp_path],
        env={**os.environ, "MALLOC_ARENA_MAX": "64"},  # the default with eight cores
        timeout=DEADLINE_S,
    )
    assert int(output.split()[-1]) <= 5
