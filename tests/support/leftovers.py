"""A pytest plugin that lists the threads and TCP sockets that each test file leaves open.

A leaked socket fails whichever test runs when it is collected, and a thread may disturb any. The
list at the end of the run names their source. It fails nothing, since some libraries keep a thread.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

INODE_COLUMN = 9


class Leftovers:
    """Looks after each file's last teardown, and gathers the findings of xdist's workers."""

    def __init__(self) -> None:
        self._known = _open_resources()
        self._lines: list[str] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        try:
            return (yield)
        finally:
            if nextitem is None or nextitem.path != item.path:
                before, self._known = self._known, _open_resources()
                if left := sorted(self._known[key] for key in self._known.keys() - before):
                    item.user_properties.append(("left open", ", ".join(left)))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if left := dict(report.user_properties).get("left open"):
            self._lines.append(f"{report.fspath}: {left}")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._lines:
            terminalreporter.section("left open")
            terminalreporter.line("\n".join(self._lines))


def _open_resources() -> dict[object, str]:
    """Return a description of each thread and, on Linux, of each TCP socket, by its identity."""
    found: dict[object, str] = {thread: f"thread {thread.name}" for thread in threading.enumerate()}
    in_use = _sockets_in_use()
    for descriptor in Path("/proc/self/fd").iterdir() if in_use else ():
        with suppress(OSError):  # it has just been closed
            if (target := os.readlink(descriptor)) in in_use:
                found[target] = f"socket fd={descriptor.name}"
    return found


def _sockets_in_use() -> set[str]:
    """Return the listening and connected TCP sockets, without those that only reserve a port."""
    rows = []
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            rows += Path("/proc/self/net", table).read_text().splitlines()[1:]
    return {f"socket:[{row.split()[INODE_COLUMN]}]" for row in rows}
