"""The counts of a run, and whether enough has happened for it to pass."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final

from .faults import LATE_REQUEST, NODE_FAULTS, REQUEST_FAULTS
from .history import OK, UNAVAILABLE, UNKNOWN, Call, Fault, History
from .porcupine import ACCEPTED, Verdict
from .programs import OPERATIONS

LEAST: Final = 5
"""The fewest successes of each operation, and the fewest requests with each fault."""
_AFTER_RETURN: Final = "delivered after the call returned"
_AFTER_FAULT: Final = "delivered after a later fault of nodes"


class Counts:
    def __init__(self) -> None:
        self.leader_changes = 0
        self._outcomes = {operation: Counter[str]() for operation in OPERATIONS}
        self._node_faults = Counter[str]()
        self._requests = Counter[str]()
        self._verdicts = Counter[str]()
        self._causes = Counter[str]()

    @property
    def are_all_accepted(self) -> bool:
        return self._verdicts.keys() <= {ACCEPTED}

    def add_faults(self, faults: list[Fault]) -> None:
        self._node_faults.update(fault.name.split()[0] for fault in faults)

    def add_history(self, history: History, verdict: Verdict) -> None:
        self._verdicts[verdict.result] += 1
        self._causes.update(violation.cause for violation in verdict.violations)
        for call in history.calls:
            self._outcomes[call.operation][call.outcome] += 1
            self._add_attempts(call, history.faults)

    def _add_attempts(self, call: Call, faults: list[Fault]) -> None:
        for attempt in call.attempts:
            self._requests[attempt.fault or "undisturbed"] += 1
            if attempt.start > call.end:
                self._requests[_AFTER_RETURN] += 1
            if any(call.end < fault.start and fault.end < attempt.start for fault in faults):
                self._requests[_AFTER_FAULT] += 1

    def shortfalls(self, faults: Collection[str]) -> list[str]:
        """Return what happened too rarely in a run with these faults."""
        return [
            f"{name}: expected at least {least}, got {count}"
            for name, count, least in self._requirements(faults)
            if count < least
        ]

    def _requirements(self, faults: Collection[str]) -> Iterator[tuple[str, int, int]]:
        for operation, outcomes in self._outcomes.items():
            yield f"successes of {operation}", outcomes[OK], LEAST
        outcomes = sum(self._outcomes.values(), Counter[str]())
        definite = outcomes.total() - outcomes[UNKNOWN] - outcomes[UNAVAILABLE]
        yield "definite results", definite, outcomes.total() * 3 // 4
        yield "refusals", definite - outcomes[OK], LEAST
        for name in REQUEST_FAULTS.keys() & faults:
            yield name, self._requests[name], LEAST
        if LATE_REQUEST in faults:
            name = _AFTER_FAULT if NODE_FAULTS.keys() & faults else _AFTER_RETURN
            yield f"requests {name}", self._requests[name], LEAST
        if any(name.endswith("-leader") for name in faults):
            yield "leader changes", self.leader_changes, 1

    def lines(self) -> Iterator[str]:
        rows = self._outcomes | {
            "all calls": sum(self._outcomes.values(), Counter[str]()),
            "write requests": self._requests,
            "faults of nodes": self._node_faults,
            "histories": self._verdicts,
        }
        for name, counter in rows.items():
            listed = ", ".join(f"{count:,} {kind}" for kind, count in counter.most_common())
            yield f"{name:17} {listed or 'none'}"
        yield f"{'leader changes':17} at least {self.leader_changes}"
        for cause, count in self._causes.most_common():
            yield f"{'violations':17} {count} {cause}"
