"""Runs pytest, and stops its process group during each test, as a busy machine would.

This module is also the plugin by which that pytest reports when a test's body begins and ends.
"""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import pytest

STALLS_MAX: Final = 3
"""Number of stalls in one test, if it lasts long enough."""
FIRST_S: Final = (0.005, 0.03)
"""Range of the time from a test's start to its first stall."""
GROWTH: Final = 6
"""Factor by which each interval between stalls exceeds the previous one."""
_BEGIN: Final = b"begin "
_END: Final = b"end"
_MESSAGE_BYTES: Final = 1024
_POLL_S: Final = 0.2

interrupted: Final = threading.Event()
"""Set it to interrupt all runs: their process groups do not get the terminal's Ctrl-C."""


def run_pytest(
    arguments: Sequence[str], variables: Mapping[str, str], *, stall_s: float, seed: int
) -> tuple[int, str]:
    """Run pytest with stalls of `stall_s`, if not 0; return its exit code and its output."""
    ours, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
    command = [sys.executable, "-m", "pytest", "--quiet", "--tb=short", "-p", __name__]
    command += [f"--stall-channel={theirs.fileno()}", *arguments]
    with ours, theirs, tempfile.TemporaryFile("w+", errors="replace") as output:
        with subprocess.Popen(
            command,
            env=os.environ | dict(variables),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            pass_fds=[theirs.fileno()],
            process_group=0,
        ) as process:
            _stall_tests(process, ours, stall_s, seed)
        output.seek(0)
        return process.returncode, output.read()


def _stall_tests(
    process: subprocess.Popen[bytes], channel: socket.socket, stall_s: float, seed: int
) -> None:
    intervals: list[float] = []
    while process.poll() is None:
        if interrupted.is_set():
            process.send_signal(signal.SIGINT)  # fixtures then stop their nodes
            return
        channel.settimeout(intervals[0] if intervals else _POLL_S)
        try:
            message = channel.recv(_MESSAGE_BYTES)
        except TimeoutError:
            if intervals:
                del intervals[0]
                _stall(process.pid, stall_s)
            continue
        intervals = []
        if stall_s and message.startswith(_BEGIN):
            first_s = random.Random(b"%d %s" % (seed, message)).uniform(*FIRST_S)
            intervals = [first_s * GROWTH**number for number in range(STALLS_MAX)]


def _stall(group: int, stall_s: float) -> None:
    with suppress(ProcessLookupError):  # it has just ended
        os.killpg(group, signal.SIGSTOP)
        try:
            time.sleep(stall_s)
        finally:
            os.killpg(group, signal.SIGCONT)


# ---- the plugin


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stall-channel", type=int, help="the descriptor of the socket for reports")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    channel = item.config.getoption("stall_channel")
    os.write(channel, (_BEGIN + item.nodeid.encode())[:_MESSAGE_BYTES])
    try:
        return (yield)
    finally:
        os.write(channel, _END)
