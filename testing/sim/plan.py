"""Data exchanged between `cute sim` and its worker processes, which import this module first."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

PERIOD_S: Final = 15
"""The default of `Plan.seconds`."""
PERIOD_S_MAX: Final = 3600
AIMED_FAULTS: Final = {
    "lose-response": "an append is stored, and its outcome is unknown",
    "lose-request": "an append is lost, and its outcome is unknown",
    "lag-follower": "a follower serves reads, but is behind",
    "kill-at-commit": "kill -9 a program as it commits",
    "freeze-consumer": "a consumer hangs in its work, beyond its lease",
}
"""Faults that a program's own actions trigger. The set `recommended` adds them to `all`."""
SLOW_FAULTS: Final = {
    "slow-disk-leader": "the leader's fsyncs are slow",
    "slow-disk-follower": "a follower's fsyncs are slow",
    "hang-disk-leader": "the leader's disk writes hang",
    "hang-disk-follower": "a follower's disk writes hang",
    "slow-network-leader": "the leader's links are slow",
    "slow-network-follower": "a follower's links are slow",
}
"""Faults that run only if named, so that the default faults of each seed stay the same."""
FAULTS: Final = {
    "kill-leader": "kill -9 the leader",
    "kill-follower": "kill -9 a follower",
    "kill-all": "kill -9 all nodes",
    "power-leader": "the leader's machine loses power",
    "power-follower": "a follower's machine loses power",
    "power-all": "all nodes' machines lose power",
    "pause-leader": "the leader hangs",
    "pause-follower": "a follower hangs",
    "cut-off-leader": "the leader is isolated from other nodes",
    "cut-off-follower": "a follower is isolated from other nodes",
    "restart-leader": "the leader restarts gracefully",
    "wipe-follower": "a follower loses its disk",
    "shift-clock": "the leader's clock is an hour ahead",
    "transfer": "leadership moves to another node",
    "drain": "the leader is drained for a moment",
    "restart-clients": "kill -9 all programs",
    "kill-program": "kill -9 a program, at any point where it waits",
    "power-program": "a program's machine loses power",
    "pause-program": "a program hangs, sometimes for longer than a lease",
    "cut-off-program": "a program cannot reach some nodes",
    **{name: f"{summary} (not included in all)" for name, summary in AIMED_FAULTS.items()},
    **{name: f"{summary} (not included in all)" for name, summary in SLOW_FAULTS.items()},
    "degrade-node": "a node stays slow, hung or cut off (not included in all)",
    "restore": "a backup replaces the cluster (not included in all)",
    "make-anew": "an empty cluster replaces it (not included in all)",
    "lose-node": "a node is lost permanently (not included in all)",
}
"""A summary of each fault, by name. Faults that `cute drill` also has use the same names."""
REPLACEMENTS: Final = ("restore", "make-anew")
"""The faults that lose acknowledged records."""
LASTING_FAULTS: Final = (*REPLACEMENTS, "lose-node", "degrade-node")
"""Faults with permanent effects, which a correct program need not survive; at most one per seed."""
WHOLE_FAULTS: Final = [
    name for name in FAULTS if name not in (*AIMED_FAULTS, *SLOW_FAULTS, "degrade-node")
]
"""The default faults of `--mode whole`."""
USUAL_FAULTS: Final = [name for name in WHOLE_FAULTS if name not in LASTING_FAULTS]
FAULT_SETS: Final[dict[str, list[str]]] = {
    "all": USUAL_FAULTS,
    "none": [],
    "recommended": [*USUAL_FAULTS, *AIMED_FAULTS],
}


def parse_faults(text: str) -> list[str]:
    """Return the faults in a comma-separated list of faults and sets. Raises ValueError."""
    known = [*FAULT_SETS, *FAULTS]
    faults = []
    for name in map(str.strip, text.split(",")):
        if name not in known:
            raise ValueError(f"expected one of {', '.join(known)}, got {name!r}")
        faults += FAULT_SETS.get(name, [name])
    return faults


@dataclass(frozen=True, slots=True)
class Plan:
    """All inputs of a simulation run except its seed."""

    scenario: str
    """Absolute path of the file with `simulate`."""
    faults: list[str]
    seconds: float
    """Length of the period in which faults are injected, in virtual seconds."""


class Verdict(StrEnum):
    PASS = "PASS"  # noqa: S105  # no password
    FAIL = "FAIL"
    VACUOUS = "VACUOUS"
    """The run proves nothing: the scenario has no check, or no program appended a record."""
    ERROR = "ERROR"
    """The scenario cannot be simulated, whatever the seed."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one seed."""

    seed: int
    verdict: Verdict
    reason: str = ""
    trace: str = ""
    """A hash over every packet and every line of the history."""
    history: list[str] = field(default_factory=list)
    virtual_s: float = 0.0
    faults: int = 0
    records: int = 0
    """Count of records that the programs appended."""
    imported: list[str] = field(default_factory=list)
    """Names of the modules that were imported during the run."""
    applications: list[str] = field(default_factory=list)
    """The packages that each process has imported for itself."""
    files: dict[str, str] = field(default_factory=dict)
    """The names of the modules that were loaded from source files, by path."""
    warnings: list[str] = field(default_factory=list)
    """Reasons why the verdict may be wrong."""
    has_missed_faults: bool = False
    """True if faults were chosen, but no program did anything after the first."""
