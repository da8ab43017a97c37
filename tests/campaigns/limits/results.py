"""The measurements of a run, the bounds that they must keep, and their table."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

MEMORY_MIB_MAX = 1024
ITERATION_MS_MAX = 200


@dataclass
class Step:
    name: str
    seconds: float = 0
    node_mib: dict[str, float] = field(default_factory=dict)
    """Peak resident memory during the step, by node."""
    command_mib: dict[str, float] = field(default_factory=dict)
    """Peak resident memory, by command."""
    iteration_ms: dict[str, float] = field(default_factory=dict)
    """CPU time of the longest iteration since the start, for the nodes where it is in this step."""
    elections: int = 0
    errors: list[str] = field(default_factory=list)

    def failures(self) -> list[str]:
        found = list(self.errors)
        if self.elections:
            found.append(f"unplanned elections: {self.elections}")
        for node, took_ms in self.iteration_ms.items():
            if took_ms > ITERATION_MS_MAX:
                found.append(f"an iteration of {node} took {took_ms:,.0f} ms")
        for process, mib in (self.node_mib | self.command_mib).items():
            if mib > MEMORY_MIB_MAX:
                found.append(f"{process} took {mib:,.0f} MiB")
        return found

    def __str__(self) -> str:
        parts = [f"{self.seconds:.1f} s"]
        parts += [
            f"{name} {mib:.0f} MiB" for name, mib in (self.node_mib | self.command_mib).items()
        ]
        parts += [f"iteration of {node} {ms:.0f} ms" for node, ms in self.iteration_ms.items()]
        lines = [f"  {self.name}: {', '.join(parts)}"]
        return "\n".join(lines + [f"    FAILED: {failure}" for failure in self.failures()])


@dataclass
class Result:
    state: str
    steps: dict[str, Step] = field(default_factory=dict)

    def failures(self) -> list[str]:
        return [
            f"{self.state}, {step.name}: {failure}"
            for step in self.steps.values()
            for failure in step.failures()
        ]

    def cells(self) -> dict[str, str]:
        steps = self.steps.values()
        return {
            "state": self.state,
            "node when filled, MiB": _largest(self.steps["fill"].node_mib.values()),
            "node at most, MiB": _largest(mib for step in steps for mib in step.node_mib.values()),
            "longest iteration, ms": _largest(
                ms for step in steps for ms in step.iteration_ms.values()
            ),
            "restart, s": f"{self.steps['restart'].seconds:.1f}",
            "replacement, s": f"{self.steps['replace'].seconds:.1f}",
            "backup, MiB": _largest(self.steps["back_up"].command_mib.values()),
            "verify, MiB": _largest(self.steps["verify"].command_mib.values()),
            "restore, MiB": _largest(self.steps["restore"].command_mib.values()),
            "failures": str(len(self.failures())),
        }


def table(results: Iterable[Result]) -> str:
    """Return the results in Markdown."""
    rows = [result.cells() for result in results]
    lines = [rows[0].keys(), ["---"] * len(rows[0]), *(row.values() for row in rows)]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _largest(values: Iterable[float]) -> str:
    largest = max(values, default=None)
    return "" if largest is None else f"{largest:,.0f}"
