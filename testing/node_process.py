"""The start of a test node's process: by a fork where that is possible."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from math import ceil
from subprocess import PIPE, Popen, TimeoutExpired
from typing import IO, Final, TypeAlias

from ..node import preload
from .fork_server import ForkServer

FAULTY_NODE: Final = "cute_logger.testing.faulty_node"
NODE_MODULES: Final = (FAULTY_NODE, "cute_logger.node.node", *preload.MODULES)
"""Everything that a node imports before it serves. Only the first uses `quick_imports`."""
RESTART_S: Final = 0.5
"""Minimum duration of a restart, as long as the imports would take. Otherwise a killed leader could
return before the others have elected a new one."""
_POLL_S: Final = 0.005

servers: list[ForkServer] = [ForkServer(NODE_MODULES)]
"""The servers among which the nodes of a cluster are spread."""


class ForkedProcess:
    """A child process from a fork server, with the part of `Popen` that a node needs."""

    def __init__(self, pid: int, stdin: IO[bytes], stdout: IO[bytes]) -> None:
        self.pid, self.stdin, self.stdout = pid, stdin, stdout
        self.returncode: int | None = None

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self, timeout: float | None = None) -> int | None:
        if timeout is None:
            return self._reap(0)
        for _ in range(ceil(timeout / _POLL_S)):  # without a clock, which a test may have frozen
            if self.poll() is not None:
                return self.returncode
            time.sleep(_POLL_S)
        raise TimeoutExpired(f"process {self.pid}", timeout)

    def send_signal(self, number: signal.Signals) -> None:
        if self.poll() is None:  # afterward, the pid may be another process's
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def _reap(self, options: int) -> int | None:
        if self.returncode is None:
            try:
                pid, status = os.waitpid(self.pid, options)
            except ChildProcessError:  # another thread has it, or SIGCHLD is ignored
                pid, status = self.pid, 0
            if pid and self.returncode is None:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode


ChildProcess: TypeAlias = "Popen[bytes] | ForkedProcess"


def server_of(node: str) -> ForkServer:
    """Return the server of a node such as n2."""
    return servers[ord(node[-1]) % len(servers)]


def start_process(
    node: str, command: Sequence[str], log: IO[bytes], *, is_restart: bool
) -> ChildProcess:
    """Start a node in its own process group, with unbuffered pipes as stdin and stdout."""
    env = {name: text for name, text in os.environ.items() if not name.startswith("CUTE_")}
    with suppress(OSError):  # the server has been killed, for example
        if forked := _fork(server_of(node), command, env, log, RESTART_S if is_restart else 0):
            return forked
    return Popen(  # noqa: S603  # the product's own command
        command,
        bufsize=0,
        stdin=PIPE,
        stdout=PIPE,
        stderr=log,
        env=env,
        process_group=0,  # a terminal's Ctrl-C is for the tests alone
    )


def _fork(
    server: ForkServer,
    command: Sequence[str],
    env: Mapping[str, str],
    log: IO[bytes],
    delay_s: float,
) -> ForkedProcess | None:
    """Return None if the server cannot fork. After a failure, the end of stdin ends any fork."""
    with ExitStack() as ours, ExitStack() as theirs:
        their_stdin, stdin = _open_pipe(theirs, ours)
        stdout, their_stdout = _open_pipe(ours, theirs)
        streams = [each.fileno() for each in (their_stdin, their_stdout, log)]
        pid = server.fork(command, env, streams, has_own_group=True, delay_s=delay_s)
        if pid is None:
            return None
        ours.pop_all()
        return ForkedProcess(pid, stdin, stdout)


def _open_pipe(reader: ExitStack, writer: ExitStack) -> tuple[IO[bytes], IO[bytes]]:
    """Return the unbuffered ends of a new pipe, each of which its stack closes."""
    read_end, write_end = os.pipe()
    return (
        reader.enter_context(open(read_end, "rb", buffering=0)),
        writer.enter_context(open(write_end, "wb", buffering=0)),
    )
