"""One run of one test, as a simulated process. This module is also a plugin of the server."""

import asyncio
import gc
import io
import itertools
import signal
import threading
import traceback
import warnings
from collections.abc import Callable
from types import FrameType
from typing import Final
from unittest import mock
from zlib import crc32

import pytest
from msgspec.structs import replace

from cute_logger.testing.sim.system import tcp
from cute_logger.testing.sim.system.kernel import Fiber, NotSimulated, Process, kernel

from ..ports import restart_ports
from ..seeds import SEED
from . import REAL_S_MAX
from .messages import Result
from .system import PACES, handle_signal, reset_system, set_timer

VIRTUAL_S_MAX: Final = 1200.0
"""Virtual time after which a test counts as hanging."""
FRAMES_SHOWN: Final = 12

_thread_ids: Final = itertools.count(1)
_reports: Final[list[pytest.TestReport]] = []


def run(test: pytest.Item, schedule: int, finish: Callable[[Result], None]) -> None:
    """Run a test with its fixtures, and pass the result to `finish`.

    That function must exit the interpreter if the result `is_last`.
    """
    seed = crc32(f"{SEED} {schedule} {test.nodeid}".encode())
    reset_system(seed, PACES[schedule % len(PACES)])
    restart_ports()
    _reports.clear()
    process = SimulatedRun(test, finish)
    kernel.on_refusal = process.on_refusal
    handle_signal(signal.SIGALRM, process.on_real_timeout)
    set_timer(signal.ITIMER_REAL, REAL_S_MAX)
    process.spawn(process.run)
    kernel.scheduler.at(VIRTUAL_S_MAX, process.on_virtual_timeout)
    kernel.scheduler.run_until(VIRTUAL_S_MAX)
    set_timer(signal.ITIMER_REAL, 0)

    result = process.result
    has_leftovers = bool(process.fibers or process.held)
    result.is_last = has_leftovers or result.outcome == "failed"
    finish(result)


class SimulatedRun(Process):
    """The process of a test."""

    def __init__(self, test: pytest.Item, finish: Callable[[Result], None]) -> None:
        super().__init__(tcp.add_machine("test", tcp.LOCALHOST))
        self.result: Result
        self._test = test
        self._finish = finish

    def spawn(self, work: Callable[[], object], *, is_daemon: bool = False) -> Fiber:
        fiber = super().spawn(work, is_daemon=is_daemon)
        fiber.ident = next(_thread_ids)  # thread-local values outlive a test
        return fiber

    def run(self) -> None:
        try:
            self._test.ihook.pytest_runtest_protocol(item=self._test, nextitem=None)
        except BaseException:
            self._abort(traceback.format_exc())
        self.result = _result()
        if self.result.outcome == "passed" and (errors := _collect_garbage()):
            self._abort(f"the test has left garbage whose finalizers fail: {'; '.join(errors)}")
        kernel.scheduler.is_over = True

    def on_exit(self, status: int) -> None:
        self._abort(f"the test's process has exited with status {status}\n{_stack()}")

    def on_thread_error(self, error: BaseException) -> None:
        """Have pytest fail the test, as it does for a real thread."""
        arguments = type(error), error, error.__traceback__, threading.current_thread()
        threading.excepthook(threading.ExceptHookArgs(arguments))

    def on_refusal(self, refusal: NotSimulated) -> None:
        what = str(refusal).partition(":")[0]  # its advice is for users' programs
        self._abort(f"{what}: mark the test `real`\n{_stack()}")

    def on_real_timeout(self, _: int, frame: FrameType | None) -> None:
        self._abort(f"the test has not ended in {REAL_S_MAX:g} s of real time\n{_stack(frame)}")

    def on_virtual_timeout(self) -> None:
        heading = f"the test has not ended in {VIRTUAL_S_MAX:g} s of virtual time"
        threads = [f"A thread:\n{_stack(fiber.gr_frame)}" for fiber in self.fibers]
        self._abort("\n".join([heading, *threads, _waiting_tasks()]))

    def _abort(self, text: str) -> None:
        """Fail and exit at once: a test that could catch an exception might pass."""
        result = _result()
        if result.outcome == "failed":
            text = f"{result.text}\n\nAfterward, {text}"
        capture = self._test.config.pluginmanager.get_plugin("capturemanager")
        if output := "".join(capture.read_global_capture()):
            result.sections.append(("output", output))
        self._finish(replace(result, outcome="failed", text=text, is_last=True))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _reports.append(report)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer() -> bool:
    """Keep pytest-timeout from setting an alarm."""
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_cancel_timer() -> bool:
    return True


def _collect_garbage() -> list[str]:
    """Return the errors and warnings of finalizers, which would otherwise fail a later test."""
    errors = []
    with (
        mock.patch("sys.unraisablehook", lambda error: errors.append(repr(error.exc_value))),
        warnings.catch_warnings(action="error"),
    ):
        gc.collect()
    return errors


def _result() -> Result:
    """Combine the reports of setup, call and teardown."""
    sections = {title: text for report in _reports for title, text in report.sections}
    result = Result(
        sections=[(title.removeprefix("Captured "), text) for title, text in sections.items()],
        steps=kernel.scheduler.steps,
        virtual_s=kernel.scheduler.now,
    )
    if failed := [report for report in _reports if report.failed]:
        result.outcome = "failed"
        result.text = "\n\n".join(map(_failure_text, failed))
    elif skipped := next((report for report in _reports if report.skipped), None):
        is_expected_failure = hasattr(skipped, "wasxfail")
        result.outcome = "xfailed" if is_expected_failure else "skipped"
        result.text = skipped.wasxfail if is_expected_failure else skipped.longrepr[2]
        result.text = result.text.removeprefix("Skipped: ")
    return result


def _failure_text(report: pytest.TestReport) -> str:
    """Return the traceback, after a line for pytest's summary."""
    crash = getattr(report.longrepr, "reprcrash", None)
    summary = crash.message.partition("\n")[0] if crash else "failed"
    phase = "" if report.when == "call" else f" (in {report.when})"
    return f"{summary}{phase}\n\n{report.longreprtext}"


def _stack(frame: FrameType | None = None) -> str:
    return "".join(traceback.format_stack(frame, FRAMES_SHOWN))


def _waiting_tasks() -> str:
    text = io.StringIO()
    for task in gc.get_objects():
        if type(task) is asyncio.Task and not task.done():
            asyncio.print_call_graph(task, file=text)
    return text.getvalue()
