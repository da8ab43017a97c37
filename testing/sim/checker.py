"""The simulated process that runs a scenario's checks; no faults are injected into it."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable
from typing import Final

from ...client.async_client import AsyncClient
from ...client.errors import CuteError, UnknownStream
from ...client.sync_client import Client
from .nodes import Cluster
from .programs import Program, is_user_code, user_code_line
from .scenario import Check
from .system.kernel import NotSimulated, kernel

CHECK_S: Final = 0.5
STABLE_S: Final = 1.0
"""Time for which the `eventually` checks must keep passing."""
LAG_S: Final = 45.0
"""Maximum wait for consumer groups to catch up after the faults have ended.

It must exceed the 30 s after which a dead worker's jobs are redelivered.
"""
EVENTUALLY_S: Final = 60.0
"""Time after the faults within which the `eventually` checks must pass."""


def failure_reason(check: Check, error: BaseException | None) -> str:
    """Return why `check` failed: it raised `error`, or returned False."""
    if error is None:
        code = getattr(check.function, "__code__", None)
        line = f" in line {code.co_firstlineno}" if code is not None else ""
        return f"{check.name}{line} returned False"
    return f"{check.name}{user_code_line(error)}: {describe_error(error)}"


def describe_error(error: BaseException) -> str:
    """Describe an error for a failure report.

    An assertion is described by its message or its source line, other errors by type and message.
    """
    if not isinstance(error, AssertionError):
        return f"{type(error).__name__}: {error}"
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if is_user_code(each.filename)
    ]
    return str(error) or (frames[-1].line if frames else None) or "AssertionError"


class Checker:
    def __init__(
        self,
        cluster: Cluster,
        programs: list[Program],
        always: list[Check],
        eventually: list[Check],
        warn: Callable[[str], None],
    ) -> None:
        self._warn = warn
        self._empty_results: dict[int, str] = {}
        """A warning for each check whose latest result was empty or zero, by the check's id."""
        self._programs = programs
        self._always = always
        self._eventually = eventually
        self._log = Client(cluster.urls, token=cluster.root_token)
        self._async_log = AsyncClient(cluster.urls, token=cluster.root_token)
        self._runner = asyncio.Runner()

    def run(self, have_faults_ended: Callable[[], bool]) -> str | None:
        """Return why the seed fails; None if it passes."""
        while not have_faults_ended():
            if failure := self._first_failure(self._always, is_last=False):
                return failure
            kernel.sleep(CHECK_S)
        kernel.log("all faults have ended", "FAULT")
        ended_at = passes_since = kernel.scheduler.now
        while True:
            if failure := self._first_failure(self._always, is_last=False):
                return failure
            failure = self._first_failure(self._eventually, is_last=True)
            now = kernel.scheduler.now
            if failure and now > ended_at + EVENTUALLY_S:
                return failure
            if failure or (now < ended_at + LAG_S and self._has_work_left()):
                passes_since = now + CHECK_S
            elif now >= passes_since + STABLE_S:
                for warning in self._empty_results.values():
                    self._warn(warning)
                return self._first_failure(self._always, is_last=True)
            kernel.sleep(CHECK_S)

    def _has_work_left(self) -> bool:
        """Return whether a group lags: its redeliveries may yet break a check that passes now."""
        if all(program.is_done for program in self._programs):
            return False
        try:
            return any(position.lag for group in self._log.groups() for position in group.streams)
        except CuteError:
            return True

    def _first_failure(self, checks: list[Check], *, is_last: bool) -> str | None:
        for check in checks:
            try:
                if self._run_check(check) is False:
                    return failure_reason(check, None)
            except NotSimulated:
                raise
            except Exception as error:
                is_early = isinstance(error, UnknownStream) or (
                    isinstance(error, CuteError) and error.retryable
                )
                if is_last or not is_early:
                    return failure_reason(check, error)
        return None

    def _run_check(self, check: Check) -> object:
        log = self._async_log if check.is_async else self._log
        result = check.function(log) if check.takes_log else check.function()
        if asyncio.iscoroutine(result):
            result = self._runner.run(result)
        self._empty_results.pop(id(check), None)
        if type(result) in (list, tuple, set, dict, str, bytes, int) and not result:
            self._empty_results[id(check)] = (
                f"{check.name} returned {result!r}, which passes: only False or an exception fails."
                " Return a bool, or use assert"
            )
        return result
