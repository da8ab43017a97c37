"""A process that imports modules once, and forks a `python -m` command for each request.

Imports take nine tenths of the CPU time of a node's start. A forked process is a child of the
requester like any other, which signals it and waits for it: the server forks twice, and the
requester adopts the orphan. Only Linux can do that, so elsewhere processes start as usual.

A fork inherits the server's environment, working directory, limits and identity. If the requester's
have changed, a new server therefore replaces the old one. `random` reseeds itself in each fork, but
the forks of one server hash strings alike.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import runpy
import selectors
import socket
import sys
import threading
import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, Final

PYTHON_M: Final = (sys.executable, "-P", "-m")
"""The beginning of every command that can be forked."""
_TIMEOUT_S: Final = 60.0
_MESSAGE_BYTES: Final = 1 << 20
"""More than the system lets a message have."""
_READY: Final = b"ready"
_READ_LATER: Final = ("CUTE_", "PYTEST_", "SSL_CERT_FILE")
"""Beginnings of the environment variables that affect neither the interpreter nor an import."""
_INHERITED_STATUS: Final = (
    *("Umask", "Uid", "Gid", "Groups", "Cap", "NoNewPrivs", "Seccomp"),
    *("NSsid", "SigBlk", "SigIgn", "Cpus_allowed"),
)
"""Beginnings of the lines of /proc/PID/status that a child inherits."""
_NAMESPACES: Final = ("root", "ns/mnt", "ns/net", "ns/user")
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37


class ForkServer:
    """The requester's side of a server, which starts on demand and ends with this process."""

    _lock: Final = threading.RLock()
    """One for all servers, since the adoption of orphans is a setting of the whole process."""

    def __init__(self, modules: Sequence[str]) -> None:
        self._modules = modules
        self._running: _Running | None = None

    def start(self, env: Mapping[str, str]) -> None:
        """Start the server, unless one is running whose forks are right for `env`."""
        with self._lock:
            inherited = inherited_state(env)
            if self._running is not None and self._running.inherited != inherited:
                self.close()
            if self._running is None and inherited is not None:
                self._running = _Running(self._modules, env, inherited)

    def is_ready(self, timeout_s: float = _TIMEOUT_S) -> bool:
        """Return whether the server has finished its imports within the timeout, and can fork."""
        with self._lock:
            return self._running is not None and self._running.is_ready(timeout_s)

    def fork(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        streams: Sequence[int],
        *,
        has_own_group: bool = False,
        delay_s: float = 0,
    ) -> int | None:
        """Start a child process, and return its pid; None if it has to be started without a fork.

        `streams` are the descriptors of its stdin, stdout and stderr. It waits for `delay_s` before
        it runs. Raises OSError if the server fails meanwhile; the next call starts another.
        """
        if tuple(command[: len(PYTHON_M)]) != PYTHON_M:
            return None
        request = {
            "arguments": [*map(os.fspath, command[len(PYTHON_M) :])],
            "env": dict(env),
            "process_group": 0 if has_own_group else os.getpgrp(),
            "delay_s": delay_s,
        }
        with self._lock:
            self.start(env)
            if self._running is None or not self._running.is_ready(_TIMEOUT_S):
                return None
            try:
                return self._running.fork(request, streams)
            except BaseException:
                self.close()  # a late response must not be taken for the next process's
                raise

    def close(self) -> None:
        """End the server. Its forks continue."""
        with self._lock:
            if self._running is not None:
                self._running.close()
                self._running = None


class _Running:
    """One process of a `ForkServer`, and the channel to it."""

    def __init__(self, modules: Sequence[str], env: Mapping[str, str], inherited: object) -> None:
        self.inherited = inherited
        self._greeting: bytes | None = None
        """The server's first message; empty if it has exited instead."""
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._channel.settimeout(_TIMEOUT_S)
        with theirs:
            # Python sets up `sys.stdout` by the type of its file, and a pipe's setup suits any.
            process = Popen(  # noqa: S603  # this interpreter
                [*PYTHON_M, __name__, *modules],
                stdin=theirs.fileno(),
                stdout=PIPE,
                stderr=PIPE,
                env=env,
                process_group=0,  # a terminal's Ctrl-C is for the requester alone
            )
        self.close = weakref.finalize(self, _end_server, process, self._channel)
        for pipe in (process.stdout, process.stderr):
            assert pipe is not None
            pipe.close()  # a process that starts without a fork reports the same failure

    def is_ready(self, timeout_s: float) -> bool:
        if self._greeting is None:
            with selectors.DefaultSelector() as selector:
                selector.register(self._channel, selectors.EVENT_READ)
                if selector.select(timeout_s):
                    self._greeting = self._channel.recv(len(_READY))
        return self._greeting == _READY

    def fork(self, request: Mapping[str, Any], streams: Sequence[int]) -> int:
        with _adopting_orphans():
            socket.send_fds(self._channel, [json.dumps(request).encode()], streams)
            response = self._channel.recv(_MESSAGE_BYTES)
        if not response:
            raise ConnectionResetError("the fork server exited")
        pid = int(response)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # raises unless adopted
        return pid


def _end_server(process: Popen[bytes], channel: socket.socket) -> None:
    channel.close()
    process.kill()
    process.wait()


def inherited_state(env: Mapping[str, str]) -> dict[str, object] | None:
    """Return what a process with `env` would inherit from this thread, and a fork from its server.

    Return None if that is unknown, or if this system cannot adopt a fork.
    """
    if sys.platform != "linux":
        return None
    thread = Path("/proc/thread-self")
    try:
        _adopts_orphans()
        status, folder = (thread / "status").read_bytes().decode("latin-1"), os.stat(".")
        return {
            "parent": os.getpid(),
            "env": {name: text for name, text in env.items() if not name.startswith(_READ_LATER)},
            "folder": (folder.st_dev, folder.st_ino),
            "status": [line for line in status.splitlines() if line.startswith(_INHERITED_STATUS)],
            "limits": [(thread / name).read_bytes() for name in ("limits", "cgroup")],
            "namespaces": [os.readlink(thread / name) for name in _NAMESPACES],
            "priority": os.getpriority(os.PRIO_PROCESS, 0),
        }
    except OSError:
        return None


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Make orphaned descendants children of this process during the block. Raises OSError."""
    before = _adopts_orphans()
    _control_process(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(True))
    try:
        yield
    finally:
        _control_process(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(before))


def _adopts_orphans() -> bool:
    flag = ctypes.c_int()
    _control_process(_PR_GET_CHILD_SUBREAPER, ctypes.byref(flag))
    return bool(flag.value)


def _control_process(option: int, argument: object) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, argument, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl failed")


def _serve(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork for each request. Return only in the new process, with its request and its streams."""
    channel.setblocking(True)
    channel.send(_READY)
    while True:
        message, streams, _, _ = socket.recv_fds(channel, _MESSAGE_BYTES, 3)
        if not message:
            sys.exit()
        request = json.loads(message)
        if (pid := _fork_orphan(request["process_group"])) is None:
            return request, streams
        for descriptor in streams:
            os.close(descriptor)
        channel.send(pid)


def _fork_orphan(process_group: int) -> bytes | None:
    """Fork through a middle process; return the pid as digits, or nothing if that has failed.

    In the new process, return None once it has its process group and its adoptive parent.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        if (middle := os.fork()) == 0:
            ours.close()
            if pid := os.fork():
                os.setpgid(pid, pid)
                theirs.send(b"%d" % pid)
                os._exit(0)
            theirs.recv(1)  # until the server has seen the middle process exit
            # Not earlier: that exit could orphan the group, and so wake its stopped processes.
            os.setpgid(0, process_group)
            return None
        _, status = os.waitpid(middle, 0)
        return b"" if status else ours.recv(_MESSAGE_BYTES)


def _main(modules: Sequence[str]) -> None:
    gc.disable()
    for name in modules:
        with suppress(ImportError):  # a fork that needs the module reports it
            importlib.import_module(name)
    gc.freeze()  # or each fork's first collection would copy all of the memory
    gc.enable()
    if len(os.listdir("/proc/self/task")) > 1:
        os._exit(1)  # a fork would lack the other threads, and might find their locks held
    with socket.socket(fileno=os.dup(0)) as channel:
        request, streams = _serve(channel)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(request["env"])
    time.sleep(request["delay_s"])
    sys.argv = request["arguments"]
    sys.modules.pop(sys.argv[0], None)  # or `runpy` warns that the server has imported it
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main(sys.argv[1:])
