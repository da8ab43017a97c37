"""A command's input, output and Ctrl-C, which differ on Windows."""

from __future__ import annotations

import errno
import io
import os
import signal
import stat
import sys
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

END_OF_INPUT_KEYS: Final = "Ctrl-Z and Enter" if sys.platform == "win32" else "Ctrl-D"


def open_binary(path: str) -> int:
    """Open a file for `read_input`. Windows's default, text mode, ends it at the byte 0x1A."""
    return os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0))


def read_input(descriptor: int, size: int) -> bytes:
    """Read up to `size` bytes. A Windows console yields UTF-8, instead of its code page."""
    if sys.platform == "win32" and os.isatty(descriptor):
        with open(descriptor, "rb", buffering=0, closefd=False) as console:
            return console.read(size)
    return os.read(descriptor, size)


def prepare_output() -> None:
    """Make redirected output on Windows behave as on Unix.

    Python would encode it in a code page that lacks most characters, and report a closed pipe as
    an invalid argument.
    """
    if sys.platform != "win32":
        return
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__") or stream.isatty():
            continue
        replacement = io.TextIOWrapper(
            io.BufferedWriter(_RedirectedOutput(stream.fileno(), "w", closefd=False)),
            stream.encoding if os.environ.get("PYTHONIOENCODING") else "utf-8",
            "backslashreplace",
            line_buffering=stream.line_buffering or stream.write_through,
        )
        setattr(sys, name, replacement)


class _RedirectedOutput(io.FileIO):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL and stat.S_ISFIFO(os.fstat(self.fileno()).st_mode):
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise


def terminal_has_colors() -> bool:
    """Return whether the terminal interprets color codes. Windows's old console prints them."""
    return sys.platform != "win32" or not _is_legacy_console()


@cache
def shell_continues_lines() -> bool:
    """Return whether the system's shells continue a command after a backslash at a line's end."""
    return sys.platform != "win32"


def _is_legacy_console() -> bool:
    from rich.console import Console

    return Console().legacy_windows


def on_interrupt(loop: AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Have the loop call `callback` after each Ctrl-C, until the loop is closed."""
    if sys.platform != "win32":
        loop.add_signal_handler(signal.SIGINT, callback)
        return

    def handle(*_: object) -> None:
        if loop.is_closed():
            raise KeyboardInterrupt
        loop.call_soon_threadsafe(callback)

    signal.signal(signal.SIGINT, handle)
