"""A pytest plugin that prints the CPU time and wall time of the costliest test files and folders.

A file's CPU time includes all processes that it starts, and the fixtures that it is the first to
use. A file that mostly waits needs a shorter timeout or the simulator's clock, and one that
computes needs a smaller input with the same branches.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

COLLECTION: Final = "(start and collection)"


class Cost(NamedTuple):
    cpu_s: float = 0.0
    wall_s: float = 0.0


class Costs:
    """Measures in the process that runs the tests, and adds up the results of xdist's workers."""

    def __init__(self, config: pytest.Config, rows: int) -> None:
        self._config = config
        self._rows = rows
        self._costs: dict[str, Cost] = defaultdict(Cost)
        self._counted = Cost(0.0, time.monotonic())

    def pytest_collection_finish(self) -> None:
        self._charge(COLLECTION)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        try:
            return (yield)
        finally:
            if nextitem is None or nextitem.path != item.path:
                self._charge(item.nodeid.partition("::")[0])

    def pytest_sessionfinish(self) -> None:
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput["costs"] = {
                name: tuple(cost) for name, cost in self._costs.items()
            }

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        for name, cost in getattr(node, "workeroutput", {}).get("costs", {}).items():
            self._add(name, *cost)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        by_folder = defaultdict(list)
        for name, cost in self._costs.items():
            by_folder[os.path.dirname(name) or name].append((name, cost))
        folders = {name: _total(rows) for name, rows in by_folder.items()}
        self._print(terminalreporter, "file", self._costs)
        self._print(terminalreporter, "folder", folders)

    def _print(self, terminal: pytest.TerminalReporter, kind: str, costs: dict[str, Cost]) -> None:
        ranked = sorted(costs.items(), key=lambda row: row[1], reverse=True)
        shown, others = ranked[: self._rows], ranked[self._rows :]
        if others:
            shown.append((f"({len(others)} other {kind}s)", _total(others)))
        terminal.section(f"costliest {kind}s")
        terminal.line(f"{'CPU s':>7} {'wall s':>7}  {kind}")
        for name, cost in (*shown, ("(total of all workers)", _total(ranked))):
            terminal.line(f"{cost.cpu_s:7.1f} {cost.wall_s:7.1f}  {name}")

    def _charge(self, name: str) -> None:
        """Add the time since the last call to this row."""
        before, now = self._counted, Cost(cpu_time_s(), time.monotonic())
        self._add(name, now.cpu_s - before.cpu_s, now.wall_s - before.wall_s)
        self._counted = now

    def _add(self, name: str, cpu_s: float, wall_s: float) -> None:
        cost = self._costs[name]
        self._costs[name] = Cost(cost.cpu_s + cpu_s, cost.wall_s + wall_s)


def cpu_time_s() -> float:
    """Return the CPU time of this process and its descendants.

    The kernel adds a child's time to its parent's only after the child has exited. So those that
    still run, such as the fork servers, are read from /proc; without it they count when they exit.
    """
    children: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):  # it has just exited
            fields = stat.read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append((int(stat.parent.name), sum(map(int, fields[11:15]))))
    ticks, parents = 0, [os.getpid()]
    while parents:
        for pid, used in children.pop(parents.pop(), ()):
            ticks += used
            parents.append(pid)
    return sum(os.times()[:4]) + ticks / os.sysconf("SC_CLK_TCK")


def _total(rows: list[tuple[str, Cost]]) -> Cost:
    return Cost(sum(cost.cpu_s for _, cost in rows), sum(cost.wall_s for _, cost in rows))
