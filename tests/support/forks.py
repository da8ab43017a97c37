"""Node processes that are forked from a server that has already imported their modules.

Imports take nine tenths of the CPU time of a node's start, and the tests start hundreds of nodes.
A forked node runs the same `python -m` module, and is a child of the test's process like any other.
There are three servers, so that n1, n2 and n3 hash strings differently, as on separate machines.

A node starts from scratch if it has a prefix, or if the test has changed anything that a fork would
not inherit. So do the nodes of `cute up` and of the manual's examples, and all in `make test-all`.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import os
import resource
import runpy
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from typing import Any, Final
from unittest import mock

PYTHON_M: Final = [sys.executable, "-P", "-m"]
SERVERS: Final = 3
MESSAGE_BYTES: Final = 1 << 18
PR_SET_CHILD_SUBREAPER: Final = 36
RESTART_S: Final = 0.5
"""A restart takes as long as the imports would, or a killed leader could return before the others
have elected a new one."""


@contextmanager
def forked_nodes() -> Iterator[None]:
    """Make `ProcessCluster` and `CuteCluster` fork their nodes, where the system allows it."""
    with ExitStack() as stack:
        if sys.platform == "linux" and _adopt_orphans(False):
            Node.servers = stack.enter_context(closing(Servers()))
            for module in ("cluster", "local_node"):
                stack.enter_context(mock.patch(f"cute_logger.testing.{module}.Popen", Node))
        yield


class Node(subprocess.Popen[bytes]):
    servers: Servers

    def _execute_child(self, *arguments: Any) -> None:
        execute = super()._execute_child
        call = inspect.signature(execute).bind(*arguments).arguments
        if call["args"][:3] != PYTHON_M or _inherited(call["env"]) != self.servers.inherited:
            execute(*arguments)
            return
        request = {name: call[name] for name in ("args", "env", "process_group")}
        streams = [call[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        self.pid = self.servers.fork(request, streams)
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(call[name] for name in pipes))


class Servers:
    """The servers of one test process. They start with its first node."""

    def __init__(self) -> None:
        self.inherited = _inherited(os.environ)
        self._lock = threading.Lock()
        self._running: list[tuple[subprocess.Popen[bytes], socket.socket]] = []

    def fork(self, request: Mapping[str, Any], streams: list[int]) -> int:
        """Start a node with these file descriptors as its standard streams; return its pid."""
        name = request["args"][request["args"].index("--id") + 1]
        with self._lock:
            self._running = self._running or [self._start() for _ in range(SERVERS)]
            _, channel = self._running[ord(name[-1]) % SERVERS]
            _adopt_orphans(True)
            try:
                socket.send_fds(channel, [json.dumps(request).encode()], streams)
                return int(channel.recv(MESSAGE_BYTES))
            except BaseException:
                self.close()  # a late response must not be taken for the next node's
                raise
            finally:
                _adopt_orphans(False)

    def close(self) -> None:
        while self._running:
            process, channel = self._running.pop()
            channel.close()
            process.kill()
            process.wait()

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", __file__]
            return subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL), ours


def _inherited(variables: Mapping[str, str]) -> object:
    """Return the state that a node takes from its parent before it runs its command."""
    read_later = ("CUTE_", "PYTEST_", "SSL_CERT_FILE")
    return (
        {name: value for name, value in variables.items() if not name.startswith(read_later)},
        os.getcwd(),
        os.readlink("/proc/thread-self/ns/net"),
        resource.getrlimit(resource.RLIMIT_NOFILE),
    )


def _adopt_orphans(adopt: bool) -> bool:
    """Set whether orphaned descendants become children of this process; False if unsupported."""
    return ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(adopt), 0, 0, 0) == 0


def _serve(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork a node for each request. Return only in a node, with its request and its streams."""
    while True:
        message, streams, _, _ = socket.recv_fds(channel, MESSAGE_BYTES, 3)
        if not message:
            sys.exit()
        read_end, write_end = os.pipe()
        if (middle := os.fork()) == 0:
            if pid := os.fork():
                os.write(write_end, b"%d" % pid)
                os._exit(0)  # the test's process adopts the node
            os.close(read_end)
            os.close(write_end)
            return json.loads(message), streams
        for descriptor in (write_end, *streams):
            os.close(descriptor)
        os.waitpid(middle, 0)
        channel.send(os.read(read_end, MESSAGE_BYTES))
        os.close(read_end)


def main() -> None:
    from cute_logger.node.cli.node_command import quick_imports

    with quick_imports():
        import cute_logger.node.node  # noqa: F401

    with socket.socket(fileno=os.dup(0)) as channel:
        request, streams = _serve(channel)
    if request["process_group"] == 0:
        os.setpgid(0, 0)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    if os.fstat(sys.stderr.fileno()).st_size:  # the log of an earlier run
        time.sleep(RESTART_S)
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = request["args"][len(PYTHON_M) :]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
