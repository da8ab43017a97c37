"""A user's programs: each has its own machine, and is started again when it dies."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator
from functools import cache
from types import FrameType, ModuleType
from typing import Any, Final, Protocol

from ...client import sync_client
from ...client.producer import open_producers
from .applications import is_application
from .calls import in_flight
from .system import tcp
from .system.kernel import Fiber, NotSimulated, Process, kernel
from .system.process_state import run_exit_hooks

RESTART_S: Final = 1.0
"""Time after which a program that ended with an error is started again."""
_SIGNAL_NAMES: Final = {each.value: each.name for each in signal.Signals}
_PACKAGE: Final = os.path.dirname(os.path.dirname(sync_client.__file__))
_PARTS: Final = (
    "__init__",
    "client",
    "commands",
    "common",
    "node",
    "replication",
    "storage",
    "testing",
)
"""This package's modules, listed because a source checkout also holds examples and tests."""
_LIBRARIES: Final = (
    *(sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")),
    *(os.path.join(_PACKAGE, part) for part in _PARTS),
    "<",
)


@cache
def is_user_code(path: str | None) -> bool:
    """Return whether a file is the user's: not Python's, a library's or this package's."""
    return path is not None and not path.startswith(_LIBRARIES) and "site-packages" not in path


def user_modules() -> dict[str, ModuleType]:
    """Return the loaded modules that each process imports for itself."""
    return {name: module for name, module in sys.modules.items() if _is_user_module(name, module)}


def _is_user_module(name: str, module: object) -> bool:
    if type(module) is not ModuleType:
        return is_application(name)
    path = vars(module).get("__file__")
    is_extension = path is not None and path.endswith(".so")  # cannot be loaded twice
    return is_user_code(path) or (is_application(name) and not is_extension)


def user_code_line(error: BaseException) -> str:
    """Return the traceback's innermost line of user code, as ` at FILE:LINE`; empty if none."""
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if is_user_code(each.filename)
    ]
    return f" at {os.path.basename(frames[-1].filename)}:{frames[-1].lineno}" if frames else ""


class Observer(Protocol):
    """The interface through which programs report to the running simulation (`SeedRun`)."""

    scenario_modules: dict[str, ModuleType]
    """The user's modules that are loaded while no program runs."""

    def before_turn(self) -> None: ...
    def after_turn(self) -> None: ...
    def on_error(self, who: str, error: BaseException) -> None: ...


class Program:
    """One instance of a user's program, which persists across restarts of its process."""

    def __init__(
        self,
        observer: Observer,
        name: str,
        number: int,
        main: Callable[[], object],
        *,
        argv: list[str] | None,
        crashes: bool,
    ) -> None:
        """Define the program; `argv` is None for a function that shares the scenario's modules."""
        self.observer = observer
        self.name = name
        self.machine = tcp.add_machine(name, f"127.0.2.{number}")
        self.main = main
        self.argv = argv
        self.crashes = crashes
        """False if faults must not kill or pause this program."""
        self.process: ProgramProcess | None = None
        self.is_done = False
        self.last_error = ""
        """Description of the last exception that ended one of the program's processes."""
        self.last_error_at = -math.inf
        self._is_error_repeated = False
        self.step_hooks: list[Callable[[ProgramProcess, str], None]] = []
        """Callbacks for `Process.before_step`."""
        self._lives = 0

    def start(self) -> None:
        if self.process is None and not self.is_done:
            self._lives += 1
            self.machine.has_power = True
            kernel.log("starts again" if self._lives > 1 else "starts", self.name)
            self.process = ProgramProcess(self)
            self.process.spawn(self.process.run)

    def kill(self, fault: str, *, power: bool = False) -> None:
        """End the process because of `fault`, and start another one soon."""
        process, self.process = self.process, None
        if process is not None:
            what = "loses power" if power else "is killed"
            kernel.log(f"{fault}: {self.name} {what}{process.describe_location()}", "FAULT")
            process.end(power=power)
            kernel.scheduler.after(kernel.chance.choice((0.1, 0.5, 2.0)), self.start)

    def record_error(self, error: BaseException) -> None:
        """Log an exception that ends the program's process, and keep it for the verdict."""
        origin = f"{type(error).__name__}{user_code_line(error)}: "
        self._is_error_repeated = self.last_error.startswith(origin)
        self.last_error = f"{origin}{error}"
        self.last_error_at = kernel.scheduler.now
        kernel.log(f"raises {self.last_error}")

    def describe_recent_error(self) -> str:
        """Describe an exception that may explain a failed check; empty if there is none."""
        if self.is_done or self.last_error_at <= kernel.scheduler.now - 3 * RESTART_S:
            return ""
        verb = "keeps ending with" if self._is_error_repeated else "recently raised"
        return f"{self.name} {verb} {self.last_error}"


class ProgramProcess(Process):
    counts_turns = True

    def __init__(self, program: Program) -> None:
        super().__init__(program.machine)
        self.program = program
        self._has_raised = False
        self._doom: Callable[[], None] | None = None
        self._effects_left = self._turns_left = 0
        shared = program.observer.scenario_modules
        self._modules = {"__main__": sys.modules["__main__"], **({} if program.argv else shared)}
        self._argv = list(program.argv or [program.name])
        self._producing: set[sync_client.Client] = set()

    def schedule_fault(
        self, strike: Callable[[], None] | None, effects: int = 0, turns: int = 0
    ) -> None:
        """Schedule the fault `strike` for this process; None cancels a scheduled fault.

        It fires once the process has made `effects` more externally visible changes (`on_effect`),
        and has then been resumed `turns` more times.
        """
        self._doom, self._effects_left, self._turns_left = strike, effects, turns

    def run(self) -> None:
        status = 0
        for step in (self.program.main, _run_exit_hooks):
            try:
                step()
            except SystemExit as leaving:
                if isinstance(leaving.code, str):
                    kernel.log(leaving.code)
                code = leaving.code
                status = code % 256 if isinstance(code, int) else int(bool(code))
            except BaseException as error:
                self._has_raised = True
                self.program.record_error(error)
                if isinstance(error, AssertionError | NotSimulated):
                    self.program.observer.on_error(self.program.name, error)
                status = 1
        self.exit(status)

    def on_exit(self, status: int) -> None:
        program = self.program
        program.process, program.is_done = None, not status
        if not status:
            kernel.log("ends")
            return
        if status < 0:
            name = _SIGNAL_NAMES.get(-status, f"signal {-status}")
            kernel.log(f"{program.name} is killed by its own {name}", "EXIT")
        elif not self._has_raised:
            kernel.log(f"{program.name} exits with status {status}", "EXIT")
        kernel.scheduler.after(RESTART_S, program.start)

    def on_output(self, line: str) -> None:
        kernel.log(line)
        self.on_effect()

    def before_step(self, step: str) -> None:
        for hook in self.program.step_hooks:
            hook(self, step)

    def on_effect(self) -> None:
        self._effects_left -= 1

    def take_turn(self, fiber: Fiber) -> None:
        if self._doom is not None and self._effects_left <= 0:
            self._turns_left -= 1
            if self._turns_left < 0:
                strike, self._doom = self._doom, None
                strike()
                fiber.wake()  # if it was only paused
                return
        observer, modules = self.program.observer, sys.modules
        observer.before_turn()
        shared, main = observer.scenario_modules, modules["__main__"]
        for name in shared:
            del modules[name]
        modules.update(self._modules)
        count, argv, sys.argv = len(modules), sys.argv, self._argv
        sync_client._producing = self._producing
        super().take_turn(fiber)
        self._argv, sys.argv = sys.argv, argv
        names = self._modules if len(modules) == count else {"__main__", *user_modules()}
        self._modules = {name: modules.pop(name) for name in names}
        modules.update(shared, __main__=main)
        observer.after_turn()

    def describe_location(self) -> str:
        """Describe where in user code the process is waiting, and any client call in flight."""
        frames = dict.fromkeys(
            f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
            for fiber in self.fibers
            for frame in _waiting_frames(fiber)
        )
        at = f" at {', '.join(list(frames)[:4])}" if frames else ""
        calls = in_flight.get(self.pid)
        return at + (f", during {calls[0].text}" if calls else "")


def _run_exit_hooks() -> None:
    """Run the exit hooks: the program's, and those that the client registered at its import."""
    run_exit_hooks()
    sync_client._flush_remaining()
    open_producers.report_unclosed()


def _waiting_frames(fiber: Fiber) -> Iterator[FrameType]:
    """Yield the innermost frame of user code in a thread, or in each of its asyncio tasks."""
    frame = fiber.gr_frame
    while frame is not None and not is_user_code(frame.f_code.co_filename):
        if frame.f_code is asyncio.BaseEventLoop.run_forever.__code__:
            for task in asyncio.all_tasks(frame.f_locals["self"]):
                yield from [*_user_frames(task.get_coro())][-1:]
            return
        frame = frame.f_back
    if frame is not None:
        yield frame


def _user_frames(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if is_user_code(frame.f_code.co_filename):
            yield frame
        coroutine = coroutine.cr_await


def call(function: Callable[..., object], *args: object) -> object:
    """Call `function`; if it is an `async def`, on a new event loop."""
    result = function(*args)
    return asyncio.run(result) if asyncio.iscoroutine(result) else result
