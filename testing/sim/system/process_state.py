"""State that each simulated process has for itself: output, log handlers, signals, exit hooks."""

from __future__ import annotations

import atexit
import io
import logging
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from .kernel import Process, kernel
from .sockets import Socket, dup

LINE_CHARS_MAX: Final = 10_000
"""Length at which output without a line break becomes a line."""


class Output(io.TextIOBase):
    """Stdout or stderr: whole lines go to the process that wrote them."""

    encoding = "utf-8"

    def write(self, text: str) -> int:
        process = kernel.process
        *lines, rest = (process.own.pop(self, "") + text).split("\n")
        if len(rest) > LINE_CHARS_MAX:
            lines.append(rest)
        elif rest:
            process.own[self] = rest
        for line in lines:
            process.on_output(line)
        return len(text)

    def writable(self) -> bool:
        return True

    def reconfigure(self, **_: object) -> None: ...

    @property
    def buffer(self) -> _Bytes:
        return _Bytes(self)


class _Bytes(io.RawIOBase):
    def __init__(self, output: Output) -> None:
        self._output = output

    def write(self, data: Any) -> int:
        self._output.write(bytes(data).decode(errors="replace"))
        return len(data)

    def writable(self) -> bool:
        return True


def _handlers_of(logger: logging.Logger) -> list[logging.Handler]:
    """Return the logger's handlers in the running process; initially those of the scenario."""
    own, key = kernel.process.own, ("handlers", logger.name)
    if key not in own:
        own[key] = list(kernel.outside.own.get(key, ()))
    handlers: list[logging.Handler] = own[key]
    return handlers


def _set_handlers(logger: logging.Logger, handlers: list[logging.Handler]) -> None:
    kernel.process.own["handlers", logger.name] = handlers


def _close_handlers(*_: object) -> None:
    for key, handlers in list(kernel.process.own.items()):
        if isinstance(key, tuple) and key[0] == "handlers":
            for handler in handlers:
                handler.flush()
                handler.close()


def _at_exit(function: Callable[..., object], /, *args: Any, **options: Any) -> object:
    kernel.process.own.setdefault(atexit, []).append(partial(function, *args, **options))
    return function


def run_exit_hooks() -> None:
    """Shut down as the interpreter does: join threads, run `atexit` hooks, close log handlers."""
    process, main = kernel.process, kernel.fiber()
    while others := [each for each in process.fibers if each is not main and not each.is_daemon]:
        others[0].ending.wait_for(lambda: others[0].has_ended)
    for hook in reversed(process.own.pop(atexit, [])):
        hook()
    _close_handlers()


def _swap_value(key: object, default: object, value: object) -> object:
    own = kernel.process.own
    former, own[key] = own.get(key, default), value
    return former


def send_signal(process: Process, number: int) -> bool:
    """Deliver a signal to a process's asyncio loop; return False if it has no handler for it."""
    descriptor = process.own.get("wakeup", -1)
    if descriptor == -1 or ("signal", number) not in process.own:
        return False
    Socket(fileno=dup(descriptor)).send(bytes([number]))
    return True


def _kill(pid: int, number: int) -> None:
    """Signal the running process; the real `os.kill` would hit a real process with that id."""
    process = kernel.process
    if pid != process.pid or process is kernel.outside:
        kernel.refuse("signals to other processes are not simulated: the faults kill programs")
    handler = signal.getsignal(number)
    if callable(handler):
        handler(number, sys._getframe(1))
        send_signal(process, number)
    elif number and handler != signal.SIG_IGN:
        process.exit(-number)


def install() -> None:
    sys.stdin, sys.stdout, sys.stderr = io.StringIO(), Output(), Output()
    logging.Logger.handlers = property(_handlers_of, _set_handlers)  # type: ignore[assignment]
    logging.root.setLevel(logging.INFO)
    vars(logging).update(shutdown=_close_handlers)
    vars(atexit).update(register=_at_exit)
    vars(os).update(_exit=lambda status: kernel.process.exit(status % 256), kill=_kill)
    vars(signal).update(
        signal=lambda number, handler: _swap_value(("signal", number), signal.SIG_DFL, handler),
        getsignal=lambda number: kernel.process.own.get(("signal", number), signal.SIG_DFL),
        set_wakeup_fd=lambda descriptor, **_: _swap_value("wakeup", -1, descriptor),
        raise_signal=lambda number: _kill(kernel.process.pid, number),
        siginterrupt=lambda number, flag: None,
    )
