"""The promises that decide the campaign's exit status, and the goals that it only reports.

The promises are those of "Overload" in docs/guarantees.md. The goals depend on the machine, since
the senders and three nodes share its cores.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from .senders import RECOVERY_S

OWN_STREAMS = "streams"
"""The row in which each sender of `lines` has a stream of its own."""
SHIPPERS = ("lines", "otlp", OWN_STREAMS)
"""Routes with compressed bodies, which cost little to refuse."""
SHIPPERS_SHARE = 0.8
UNCOMPRESSED_SHARE = 0.5
TOLERANCE = 2 / 3
"""Part of the promised share that a run must reach: the manual's shares are typical values."""
MEMORY_MIB_MAX = 512
"""Half of the machine that docs/sizing.md asks for; the rest is for the page cache."""
SHARE_GOAL = 0.8
GROWTH_MIB_GOAL = 64
P99_MS_GOAL = 250


@dataclass(frozen=True)
class Load:
    """The result of offering `factor` times the capacity."""

    factor: float
    acknowledged: float
    """The rate of acknowledged requests, as a multiple of the capacity."""
    p99_ms: float
    """The latency of another stream's writer."""

    @property
    def share(self) -> float:
        """The acknowledged part of the capacity, or of the load if that is less."""
        return self.acknowledged / min(1, self.factor)


@dataclass(frozen=True)
class Outcome:
    """The measurements of one route."""

    route: str
    loads: Sequence[Load]
    timeout_s: float
    light_errors: Mapping[str, int]
    recovery_s: float
    elections: int
    peak_mib: float
    growth_mib: float
    """The most memory that a node used beyond what it uses at its capacity."""
    acknowledged: int
    stored: int

    def broken_promises(self) -> Iterator[str]:
        promised = SHIPPERS_SHARE if self.route in SHIPPERS else UNCOMPRESSED_SHARE
        for load in self.loads:
            if load.share < promised * TOLERANCE:
                yield (
                    f"{load.share:.0%} acknowledged at load {load.factor:g},"
                    f" expected about {promised:.0%} and at least {promised * TOLERANCE:.0%}"
                )
            if load.p99_ms >= 1000 * self.timeout_s:
                yield (
                    f"the writer's p99 is {load.p99_ms:.0f} ms at load {load.factor:g},"
                    f" expected less than the senders' timeout of {self.timeout_s:g} s"
                )
        for error, count in self.light_errors.items():
            yield f"{error} ({count} times)"
        if self.recovery_s >= RECOVERY_S:
            yield f"no recovery within {RECOVERY_S:.0f} s"
        if self.elections:
            yield f"{self.elections} elections, expected none"
        if self.peak_mib > MEMORY_MIB_MAX:
            yield f"a node used {self.peak_mib:.0f} MiB, expected at most {MEMORY_MIB_MAX}"
        if self.stored < self.acknowledged:
            yield f"{self.stored} requests stored for {self.acknowledged} acknowledged"

    def distances(self) -> Iterator[str]:
        """Yield the worst value for each goal, with its distance from the goal."""
        share = 100 * min(load.share for load in self.loads)
        p99_ms = max(load.p99_ms for load in self.loads)
        yield _distance("acknowledged", share, 100 * SHARE_GOAL, "%", " points")
        yield _distance("more memory", self.growth_mib, GROWTH_MIB_GOAL, " MiB", " MiB")
        yield _distance("writer's p99", p99_ms, P99_MS_GOAL, " ms", " ms")


def _distance(name: str, value: float, goal: float, unit: str, step: str) -> str:
    side = "below" if value < goal else "above"
    return f"{name} {value:.0f}{unit}: {abs(value - goal):.0f}{step} {side} {goal:.0f}{unit}"
