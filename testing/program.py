"""A program under test: a group of processes that can be killed, frozen and woken."""

from __future__ import annotations

import os
import re
import shlex
import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import Final

from .platforms import wait_until_stopped
from .request_fault import (
    APPEND,
    BEFORE_COMMIT,
    COMMIT,
    MOMENTS,
    RECORD,
    FaultList,
    RequestFault,
    signal_group,
)

WAIT_S: Final = 60.0
POLL_S: Final = 0.02
SUMMARY_BYTES: Final = 4000
_FUNCTION: Final = re.compile(r".+\.py:[\w.]+")
_GUARD: Final = ("/bin/sh", "-c", "trap '' HUP INT TERM; read line; kill -s KILL 0")
"""The leader of a program's process group. It kills the group if the tests' process is gone."""
_SITECUSTOMIZE: Final = """\
import importlib.machinery, importlib.util, sys

sys.path.remove({folder!r})
shadowed = importlib.machinery.PathFinder.find_spec("sitecustomize")
if shadowed:
    sys.modules["sitecustomize"] = importlib.util.module_from_spec(shadowed)
    shadowed.loader.exec_module(sys.modules["sitecustomize"])
"""
_WATCH_CLIENTS: Final = """
try:
    from cute_logger.testing.client_watch import watch_program
except (ImportError, SyntaxError):  # another Python, or no such package
    pass
else:
    watch_program({path!r})
"""
_INSTALL_HOOKS: Final = """
if importlib.util.find_spec("cute_logger"):
    from cute_logger.testing.faulty_program import RequestFault, install_hooks

    install_hooks({fault!r})
"""


class Program:
    """A command that `CuteCluster.run` has started. Faults affect its child processes too.

    Methods that wait raise TimeoutError after `timeout` seconds, with the end of its output.
    """

    def __init__(
        self,
        command: Sequence[str],
        log: Path,
        *,
        cwd: str | os.PathLike[str] | None = None,
        env: Mapping[str, str] = os.environ,
        fault: RequestFault | None = None,
        inject: Callable[[RequestFault], object] = bool,
        fault_list: FaultList | None = None,
    ) -> None:
        """Start the command. Before that, `inject` gets `fault` with the program's identity."""
        self._name = shlex.join(command)
        self._log = log
        self._fault = fault
        self._is_exit_expected = False
        """True once the test has seen the exit code, or has frozen the program."""
        # The guard is reaped only by `close`, so no other group can get its number until then.
        self._guard = Popen(_GUARD, stdin=PIPE, process_group=0)  # noqa: S603
        try:
            if fault is not None:
                fault = replace(fault, process_group=self._guard.pid)
                inject(fault)
            env = _with_hooks(env, fault, fault_list)
            with log.open("ab") as output:
                self._process = Popen(  # noqa: S603  # the test's own command
                    command,
                    stdin=DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=cwd,
                    env=env,
                    process_group=self._guard.pid,
                )
        except BaseException:
            self._end_fault()
            self._guard.communicate()
            raise

    def __str__(self) -> str:
        code = self._process.poll()
        state = "is running" if code is None else f"exited with {code}"
        with self._log.open("rb") as log:
            log.seek(max(0, self._log.stat().st_size - SUMMARY_BYTES))
            output = log.read(SUMMARY_BYTES).decode(errors="replace")
        return f"`{self._name}` {state}\n{output}".rstrip()

    @property
    def exit_code(self) -> int | None:
        """None while it runs or is frozen; -9 if it was killed."""
        code = self._process.poll()
        self._is_exit_expected |= code is not None
        return code

    @property
    def _was_killed(self) -> bool:
        return self._process.poll() == -signal.SIGKILL

    @property
    def _has_failed_unexpectedly(self) -> bool:
        code = self._process.poll()
        return code is not None and code > 0 and not self._is_exit_expected

    @property
    def output(self) -> str:
        """All that it has written to stdout and stderr."""
        return self._log.read_text(errors="replace")

    def kill(self) -> None:
        """Kill it now, as `kill -9` does."""
        self._end_fault()
        self._signal(signal.SIGKILL)
        self._process.kill()  # it may have left its group
        self._process.wait()

    def pause(self) -> None:
        """Freeze it now, with its connections open."""
        self._signal(signal.SIGSTOP)
        self._wait_until_stopped()

    def resume(self) -> None:
        """Wake it if it is frozen; `heal` does that too."""
        if self._fault is not None and self._fault.was_met:
            self.wait_for_fault()  # its SIGSTOP must not follow this SIGCONT
            self._end_fault()
        self._signal(signal.SIGCONT)
        self._process.send_signal(signal.SIGCONT)

    def wait(self, timeout: float = WAIT_S) -> int:
        """Wait until it exits, and return its exit code."""
        self._wait_until(lambda: self.exit_code is not None, "its exit", timeout)
        self._end_fault()
        return self._process.wait()

    def wait_for_fault(self, timeout: float = WAIT_S) -> None:
        """Wait until it was killed or frozen at its moment; AssertionError if it exits before."""
        fault = self._fault
        if fault is None:
            raise ValueError("the program was started without kill_at or pause_at")

        def has_exited_by_itself() -> bool:
            return self.exit_code not in (None, -signal.SIGKILL)

        self._wait_until(
            lambda: fault.was_met or has_exited_by_itself(), fault.description, timeout
        )
        if fault.was_met and fault.signal == signal.SIGKILL:
            self.wait(timeout)
        elif fault.was_met and not fault.is_active:
            return  # it has been woken since
        elif self.exit_code is None:
            wait_until_stopped(self._guard.pid)  # a fault is marked as met before its signal
            self._wait_until_stopped()
        if has_exited_by_itself():
            self._end_fault()
            raise AssertionError(f"{fault.description} was never reached: {self}")

    def close(self) -> None:
        """Kill it, and free its resources. The fixture does that when the test ends."""
        if self._guard.returncode is None:
            self.kill()
            self._guard.communicate()

    def _signal(self, number: int) -> None:
        if self._guard.returncode is None:
            signal_group(self._guard.pid, number)

    def _wait_until_stopped(self) -> None:
        self._is_exit_expected = True  # it may wake to find its lease lost
        self._process.send_signal(signal.SIGSTOP)  # it may have left its group
        if self.exit_code is None:
            wait_until_stopped(self._process.pid)

    def _end_fault(self) -> None:
        if self._fault is not None:
            self._fault.end()

    def _wait_until(self, condition: Callable[[], bool], what: str, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out after {timeout:g} s waiting for {what}: {self}")
            time.sleep(POLL_S)


def check_moment(moment: str, group: str | None, stream: str | None) -> None:
    """Raise ValueError unless the moment exists, and has the group or stream that it needs."""
    if moment not in MOMENTS and not _FUNCTION.fullmatch(moment):
        expected = ", ".join(MOMENTS)
        raise ValueError(f"unknown moment {moment!r}: expected {expected} or FILE.py:FUNCTION")
    for name, value, is_required, is_optional in (
        ("group", group, moment in (COMMIT, BEFORE_COMMIT), moment == RECORD),
        ("stream", stream, moment == APPEND, False),
    ):
        if value is None and is_required:
            raise ValueError(f"the moment {moment!r} requires {name}=")
        if value is not None and not (is_required or is_optional):
            raise ValueError(f"the moment {moment!r} takes no {name}=")


def _with_hooks(
    env: Mapping[str, str], fault: RequestFault | None, fault_list: FaultList | None
) -> Mapping[str, str]:
    """Return an environment in which Python installs the fixture's hooks at its start."""
    if fault is not None:
        folder = fault.folder
    elif fault_list is not None:
        folder = tempfile.mkdtemp(prefix="hooks-", dir=os.path.dirname(fault_list.path))
    else:
        return env
    source = _SITECUSTOMIZE.format(folder=folder)
    if fault_list is not None:
        source += _WATCH_CLIENTS.format(path=fault_list.path)
    if fault is not None:
        source += _INSTALL_HOOKS.format(fault=fault)
    Path(folder, "sitecustomize.py").write_text(source, encoding="utf-8")
    paths = filter(None, [folder, env.get("PYTHONPATH")])
    return {**env, "PYTHONPATH": os.pathsep.join(paths)}
