"""The server's pytest plugin, which collects and runs tests on request."""

import gc
import os
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import BinaryIO, Final, NoReturn

import pytest

from cute_logger.testing.sim.system.install import block_real_io

from . import schedule
from .messages import Restart, Result, Run, printable, receive, send
from .system import end_with_parent, exit_process

SHARED_MODULES: Final = (
    "aiokafka",
    "cute_logger.client.sync_client",
    "cute_logger.commands.cli.main",
    "hypothesis.strategies",
    "kafka",
)
"""Modules that so many files need that the server imports them once, if they are installed."""
NO_REQUESTS: Final = 99
"""A fork's exit status after the end of the requests."""


class Session:
    """Replaces pytest's collection and its loop over the tests."""

    def __init__(self, folder: Path, requests: BinaryIO, responses: BinaryIO) -> None:
        self.test_folder = folder / "test"
        """The base of `tmp_path`. It is the same for all tests, because paths occur in messages."""
        self._folder = folder
        self._requests = requests
        self._responses = responses
        self._collection_errors: list[str] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> bool:
        for name in SHARED_MODULES:
            with suppress(ModuleNotFoundError):
                import_module(name)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        gc.disable()  # the timing of collections would depend on more than the schedule
        gc.collect()
        gc.freeze()
        session.config.pluginmanager.register(schedule)
        while (status := _run_in_fork(lambda: self._serve_file(session))) != NO_REQUESTS:
            if status:
                text = f"the test's interpreter has exited with status {status}"
                self._respond(Result("failed", text, is_last=True))
        return True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._collection_errors.append(report.longreprtext)

    def _serve_file(self, session: pytest.Session) -> NoReturn:
        request = self._next_request()
        tests = self._collect(session, request.path)
        block_real_io([])
        while True:
            if request.nodeid not in tests:
                self._refuse("the test has another ID in the simulation: give its cases `ids`")
            gc.freeze()  # the collection at the test's end then scans only its own objects
            schedule.run(tests[request.nodeid], request.schedule, self._finish)
            request = self._next_request()

    def _next_request(self) -> Run:
        """Return the next `Run`; exit after any other request."""
        request = receive(self._requests, Run | Restart)
        if request is None:
            exit_process(NO_REQUESTS)
        if isinstance(request, Restart):
            self._finish(Result(is_last=True))
        return request

    def _collect(self, session: pytest.Session, path: str) -> dict[str, pytest.Item]:
        tests = {}
        with suppress(pytest.UsageError):  # follows an error of collection
            tests = {test.nodeid: test for test in session.perform_collect([path])}
        if errors := "\n".join(self._collection_errors):
            self._refuse(f"the simulation cannot import this file: mark it `real`\n{errors}")
        return tests

    def _refuse(self, text: str) -> None:
        self._finish(Result("failed", text, is_last=True))

    def _finish(self, result: Result) -> None:
        self._respond(result)
        if result.is_last:
            exit_process(0)

    def _respond(self, result: Result) -> None:
        """Send the result, and leave the tests' folder empty."""
        if result.outcome == "failed" and self.test_folder.exists():
            kept = self.test_folder.replace(tempfile.mkdtemp(prefix="failed-", dir=self._folder))
            result.text += f"\n\nIts files have moved from {self.test_folder} to {kept}."
        for name in self.test_folder.glob("*"):
            if name.is_symlink() or not name.is_dir():
                name.unlink()
            else:
                shutil.rmtree(name)
        result.text = printable(result.text)
        result.sections = [(title, printable(text)) for title, text in result.sections]
        send(self._responses, result)


def _run_in_fork(work: Callable[[], NoReturn]) -> int:
    """Run `work` in a child process, and return its exit status."""
    hook = sys.unraisablehook
    sys.unraisablehook = lambda _: None  # the hook of `threading` for forks expects real threads
    child = os.fork()
    sys.unraisablehook = hook
    if child:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    try:
        end_with_parent()
        work()
    finally:
        traceback.print_exc()
        exit_process(1)
