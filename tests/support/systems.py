"""Programs on macOS and Windows: on the real system, or on Linux under a stand-in."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

MACOS, WINDOWS = "darwin", "win32"
TIMEOUT_S: Final = 180
CUTE: Final = "from cute_logger.commands.cli import command; command()"
_CTRL_C: Final = """
import os, signal, threading, time

def press_ctrl_c():
    while not os.path.exists("ctrl-c"):
        time.sleep(0.05)
    os.rmdir("ctrl-c")
    time.sleep(0.5)  # for the program to reach its wait
    if os.environ["TEST_SYSTEM"] == "win32":
        signal.raise_signal(signal.SIGINT)
    else:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Thread(target=press_ctrl_c, daemon=True).start()
"""
"""Windows raises SIGINT on a thread of its own, which ends no wait for a lock, on Linux either."""


@dataclass(frozen=True)
class System:
    """A runner of programs, in the current folder."""

    name: str
    servers: str = ""

    @property
    def variables(self) -> dict[str, str]:
        variables = os.environ | {"TEST_SYSTEM": self.name, "CUTE_SERVER": self.servers}
        if sys.platform == "linux":
            variables["PYTHONPATH"] = str(Path(__file__).with_name("stand_ins"))
        return variables

    def run(self, program: str, *words: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-P", "-c", program, *words],
            env=self.variables,
            capture_output=True,
            encoding="utf-8",
            timeout=TIMEOUT_S,
            **{"input": ""} | options,
        )

    def python(self, program: str, *words: str, **options: Any) -> str:
        """Run a program that must succeed, and return its output."""
        done = self.run(program, *words, **options)
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def cute(self, line: str, *words: str, **options: Any) -> str:
        return self.python(CUTE, *line.split(), *words, **options)

    @contextmanager
    def started(self, program: str, *words: str) -> Iterator[subprocess.Popen[str]]:
        """Start a program for `interrupt`, and terminate it after the block."""
        with subprocess.Popen(
            [sys.executable, "-P", "-u", "-c", _CTRL_C + program, *words],
            env=self.variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
        ) as process:
            try:
                yield process
            finally:
                process.terminate()


def interrupt(process: subprocess.Popen[str]) -> str:
    """Press Ctrl-C, wait for the program's end, and return its stderr."""
    os.mkdir("ctrl-c")
    process.wait(60)
    return process.stderr.read()
