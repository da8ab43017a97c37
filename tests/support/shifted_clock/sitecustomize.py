"""Shift the wall clock of any Python process that has this folder in PYTHONPATH.

The file named by CLOCK_SHIFT_FILE holds the milliseconds to add, as text. Monotonic clocks are
unaffected, as on a machine whose wall clock jumps.
"""

from __future__ import annotations

import os
import time

_path = os.environ["CLOCK_SHIFT_FILE"]
_time_ns = time.time_ns


def _shift_ms() -> int:
    with open(_path) as file:
        return int(file.read() or 0)


def _shifted_time_ns() -> int:
    return _time_ns() + _shift_ms() * 1_000_000


time.time_ns = _shifted_time_ns
time.time = lambda: _shifted_time_ns() / 1e9
