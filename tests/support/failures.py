"""A pytest plugin that prints each failure when it happens, with the end of each process's log.

The folder of a failed test does not outlive a machine of CI, so the report must have the evidence.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

LOGS_MAX: Final = 16
LINES_MAX: Final = 40
BYTES_MAX: Final = 8192
SUFFIXES: Final = (".log", ".txt", ".out", ".err")

_commands: deque[CommandLog] = deque(maxlen=LOGS_MAX)


class CommandLog:
    """The end of the standard error of a command that the current test has started."""

    def __init__(self, *words: object) -> None:
        self.title = " ".join(map(str, words))[:200]
        self.end = b""
        _commands.append(self)

    def write(self, data: bytes) -> None:
        self.end = (self.end + data)[-BYTES_MAX:]


class LogsInReports:
    """Adds the logs of a failed test's commands, and those in its folders, to its report."""

    def __init__(self) -> None:
        self._base: Path | None = None
        self._unrelated: set[Path] = set()
        """Folders of earlier files and tests."""

    def begin_file(self, base: Path) -> None:
        self._base = base
        self._unrelated = {*self._base.iterdir()}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            logs = [(command.title, command.end) for command in _commands]
            logs += self._newest_files()
            report.sections += [(f"End of {name}", _last_lines(end)) for name, end in logs if end]
        if report.when == "teardown":
            _commands.clear()
            folder = getattr(item, "funcargs", {}).get("tmp_path")
            if folder is not None and folder.exists():  # pytest reuses the name of a removed one
                self._unrelated.add(folder)
        return report

    def _newest_files(self) -> list[tuple[str, bytes]]:
        found = []
        for path in self._log_paths():
            with suppress(OSError), path.open("rb") as file:  # a running process may remove it
                status = os.fstat(file.fileno())
                file.seek(max(0, status.st_size - BYTES_MAX))
                found.append((status.st_mtime, str(path), file.read(BYTES_MAX)))
        return sorted((name, end) for _, name, end in sorted(found)[-LOGS_MAX:])

    def _log_paths(self) -> Iterator[Path]:
        if self._base is None:
            return
        for top in {*self._base.iterdir()} - self._unrelated:
            if not top.is_symlink():  # pytest's link to the newest folder of a name
                for folder, _, names in os.walk(top):
                    yield from filter(_is_log, (Path(folder, name) for name in names))


class ImmediateReports:
    """Prints the report of each failure at once. pytest repeats it at the end of the run."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.failed:
            return
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        terminal.line("")
        terminal.line(f"FAILED ({report.when}) {report.nodeid}", red=True)
        terminal.line(report.longreprtext)
        for title, text in report.sections:
            terminal.section(title, "-")
            terminal.line(text)
        terminal.flush()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--report-at-once", action="store_true", help="print failures as they happen")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(LogsInReports(), "logs_in_reports")
    if config.getoption("report_at_once") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(ImmediateReports(config))


@pytest.fixture(scope="module", autouse=True)
def _log_folders(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> None:
    logs = pytestconfig.pluginmanager.get_plugin("logs_in_reports")
    logs.begin_file(tmp_path_factory.getbasetemp())


def _is_log(path: Path) -> bool:
    is_segment = path.name[:10].isdigit()
    return path.suffix in SUFFIXES and not is_segment and os.path.isfile(path)


def _last_lines(end: bytes) -> str:
    return "\n".join(end.decode(errors="replace").splitlines()[-LINES_MAX:])
