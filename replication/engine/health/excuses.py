"""How much of a leader's slowness its own load explains, because a successor would share it.

A leader that has used up its CPU quota is stopped for the rest of the period, in the middle of its
flushes and round trips. Its followers have less work, so they look faster, until one of them leads.
"""

from __future__ import annotations

from typing import NamedTuple

from ...model.metrics import CpuLimit

THROTTLED_S = 0.25
"""Length of the recently exhausted periods from which they can explain several slow samples."""
SATURATED_S = 1.0
"""The length from which queues form, so that a response can be late by any time."""
LARGER = 2
"""Factor by which a peer's CPU limit must exceed the leader's to be worth a transfer."""


class Excuse(NamedTuple):
    """The terms on which a leader is compared with one successor."""

    is_busy: bool
    """True if only the disk counts: the successor would be as busy, and would respond as late."""
    shared_s: float = 0.0
    """Time that a CPU limit would add to the successor's waits too."""
    own_s: float = 0.0
    """Time that only the leader's limit adds to its waits."""


def excuse_towards(
    peer_cores: float | None, cpu: CpuLimit | None, horizon: int, *, is_busy: bool
) -> Excuse:
    """Return the excuse of a leader with the limit `cpu`; `is_busy` is relative to a whole core."""
    if cpu is None or peer_cores is None:
        return Excuse(is_busy)
    exhausted_s, stopped_s = cpu.throttling[horizon]
    if exhausted_s < THROTTLED_S:
        return Excuse(is_busy)
    is_saturated = exhausted_s >= SATURATED_S
    if min(peer_cores, 1.0) > LARGER * cpu.cores:  # an event loop cannot use more than one core
        return Excuse(is_busy and not is_saturated, own_s=stopped_s)
    return Excuse(is_busy or is_saturated, shared_s=stopped_s)
