"""Time inside a simulation: one virtual clock, and each node's own view of it."""

from __future__ import annotations

CALL_S = 50e-6
"""The seconds that reading a clock takes: pysyncobj polls it in loops that wait for time."""
BUSY_S_MAX = 0.2
"""The most that polling may advance a clock beyond virtual time; more means a busy loop."""


class NodeClock:
    """The monotonic clock of one machine, with its own origin and a slight drift."""

    def __init__(self, offset_s: float, rate: float) -> None:
        self._offset_s = offset_s
        self._rate = rate
        self._last = 0.0

    def read(self, virtual_s: float) -> float:
        """Return this machine's time at `virtual_s`; every reading is later than the last.

        Raises RuntimeError if the node spins.
        """
        time = self._offset_s + self._rate * virtual_s
        later = self._last + CALL_S
        if time < later:
            if later - time > BUSY_S_MAX:
                raise RuntimeError("the node is busy with nothing")
            time = later
        self._last = time
        return time

    def virtual(self, local_s: float) -> float:
        """Return the virtual time at which this machine's clock reads `local_s`."""
        return (local_s - self._offset_s) / self._rate
