"""Runs tests on the simulated operating system of `cute sim --app`.

Sockets, threads, clocks and random numbers are simulated; files are real. Computation takes no
virtual time, so a busy machine cannot change a test's schedule.

The simulated system replaces the real one for an interpreter's whole life. So `plugin.py` sends
each test to a second pytest, `server.py`, in which `schedule.py` runs it.
"""

import os
from typing import Final

VARIABLE: Final = "TEST_SIMULATED"
IS_SIMULATED: Final = VARIABLE in os.environ
"""True in the interpreter that has the simulated system."""
REAL_S_MAX: Final = 600.0
"""Real time after which a test counts as spinning or blocked."""
