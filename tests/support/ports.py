"""Free ports for test servers."""

from __future__ import annotations

import itertools
import os
import random
import socket
from collections.abc import Iterator
from functools import cache
from typing import Final

FIRST: Final = 18_000
SHARE: Final = 2_000
SHARES: Final = 7
"""Number of port ranges; all are below the kernel's ephemeral ports."""


def free_ports(count: int) -> list[int]:
    """Return ports that are free, and were not returned recently.

    Each process of a parallel run has its own range, so that none takes another's port between the
    check and its use. A run beside another one sets `TEST_PORT_RANGE` to its first range's number.
    """
    return [next(_ports()) for _ in range(count)]


def restart_ports() -> None:
    """Hand out the same ports again, in the same order."""
    _ports.cache_clear()


@cache
def _ports() -> Iterator[int]:
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    first = FIRST + (int(os.environ.get("TEST_PORT_RANGE", 0)) + worker) % SHARES * SHARE
    ports = list(range(first, first + SHARE))
    random.Random(os.getpid()).shuffle(ports)
    return (port for port in itertools.cycle(ports) if is_free(port))


def is_free(port: int) -> bool:
    """Return whether the port is free."""
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
