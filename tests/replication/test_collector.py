"""Survivors of a slow garbage collection are skipped by the next ones, but not forever."""

from __future__ import annotations

import subprocess
import sys

import pytest

from cute_logger.replication.runtime import gc_tuning

pytestmark = [pytest.mark.real, pytest.mark.slow]

# In a process of its own, since freezing affects all objects.
PROGRAM = """
import gc, runpy, sys, weakref
module = runpy.run_path(sys.argv[1])
callback = module["ShortCollections"]()
settings = type(callback).__call__.__globals__
gc.callbacks.append(callback)

class Cycle: ...

def is_collected(**changes):
    settings.update(changes)
    gc.collect()
    return gone() is None

cycle = Cycle()
cycle.itself, gone = cycle, weakref.ref(cycle)
assert not is_collected(SLOW_S=60) and any(each is cycle for each in gc.get_objects())
assert not is_collected(SLOW_S=-1) and not any(each is cycle for each in gc.get_objects())
del cycle
assert not is_collected(THAW_S_MIN=0)
grown = [object() for _ in range(sys.getallocatedblocks())]
assert not is_collected(THAW_S_MIN=600)
module["set_state_size"](len(grown) * module["OBJECT_BYTES"])
assert not is_collected(THAW_S_MIN=0), "the state explains the growth"
assert not is_collected(THAW_S_MAX=0, SMALL_STATE_BYTES=0), "a large state is not thawed by age"
leaked = [object() for _ in range(sys.getallocatedblocks())]
assert is_collected()
"""


def test_frozen_cycles_are_collected_once_the_process_has_grown() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM, gc_tuning.__file__], check=True, timeout=60)
