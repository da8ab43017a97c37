"""Waiting for a condition in tests without an event loop."""

from __future__ import annotations

import time
from collections.abc import Callable

DEADLINE_S = 120


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"the condition did not hold within {DEADLINE_S} s"
        time.sleep(0.02)
