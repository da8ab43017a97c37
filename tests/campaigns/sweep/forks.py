"""Runs collected tests in a forked process, with limits and a temporary working directory."""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import pytest

MEMORY_BYTES_MAX = 3 << 30
FILE_BYTES_MAX = 2 << 30
LIMITS = {signal.SIGPROF: "exceeded its CPU time", signal.SIGALRM: "exceeded its wall time"}

Result = dict[str, Any]


class Fork:
    """The forked process. It ends at the first failure, and leaves its result in a file."""

    def __init__(self, result_file: Path) -> None:
        self._result_file = result_file

    def run_test(
        self, test: pytest.Item, following: pytest.Item | None, cpu_s: float, wall_s: float
    ) -> None:
        self.save({"test": test.nodeid, "failure": "ended the process"})
        signal.setitimer(signal.ITIMER_PROF, cpu_s)
        signal.setitimer(signal.ITIMER_REAL, wall_s)
        test.ihook.pytest_runtest_protocol(item=test, nextitem=following)

    def save(self, result: Result) -> None:
        self._result_file.write_text(json.dumps(result))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.save({"test": report.nodeid, "failure": "failed", "details": report.longreprtext})
            os._exit(0)


def run_forked(config: pytest.Config, work: Callable[[Fork], Result]) -> Result:
    """Return the result of `work`, or the `test` that failed and its `failure`."""
    with tempfile.TemporaryDirectory(prefix="sweep-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        result_file = folder / "result.json"
        sys.stdout.flush()
        pid = os.fork()
        if not pid:
            _run_child(config, work, result_file)
        try:
            _, status = os.waitpid(pid, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # also the processes that its tests started
        if not result_file.exists():
            raise RuntimeError(f"expected a result of the forked process, got status {status}")
        result = json.loads(result_file.read_text())
    if os.WIFSIGNALED(status) and os.WTERMSIG(status) in LIMITS:
        result["failure"] = LIMITS[os.WTERMSIG(status)]
    return result


def _run_child(config: pytest.Config, work: Callable[[Fork], Result], file: Path) -> NoReturn:
    errors = os.fdopen(os.dup(2), "w")
    try:
        _isolate(file.parent / "work")
        fork = Fork(file)
        config.pluginmanager.register(fork)
        fork.save(work(fork))
    except BaseException:
        traceback.print_exc(file=errors)
        errors.flush()
    finally:
        os._exit(0)


def _isolate(folder: Path) -> None:
    os.setsid()
    folder.mkdir()
    os.chdir(folder)
    os.environ["TMPDIR"] = str(folder)
    tempfile.tempdir = str(folder)
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(nowhere, descriptor)
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    resource.setrlimit(resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))
