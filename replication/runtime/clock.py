"""The monotonic clock of all timers. Call it as `clock.now()`: a simulator replaces it here."""

import time

now = time.monotonic
"""Returns seconds on the event loop's clock; the system's function, so that no Python code runs."""

sleep = time.sleep
"""Sleeps for seconds; with 0 it releases the GIL to another thread."""
