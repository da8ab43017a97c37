"""Nodes and `cute` commands that are forked from a server that has already imported their modules.

Imports take nine tenths of the CPU time of a start, and the tests start hundreds of each. A forked
process runs the same `python -m` module, and is a child of the test's process like any other.
Nodes have three servers, so that n1, n2 and n3 hash strings differently, as on separate machines.

A process starts normally, without a fork, if its command has a prefix such as `env`, or if the test
has changed anything that a fork would not inherit. So do the nodes of `cute up`, commands in a
shell (the manual's examples and the runbooks), and everything in `make test-all`.

These other ways to speed up the tests do not pay:

- One node for a whole file of `tests/node`. Starting and stopping a node takes only 20 ms, and many
  tests list all streams, count metrics or restart it.
- Data folders in `/dev/shm`. That saves a fifth of a small test's CPU time, but containers have
  64 MiB there, and nodes keep 256 MiB free.
- Pauses between the appends of a background load. They save no CPU time, and fewer appends meet
  the fault.
"""

from __future__ import annotations

import ctypes
import importlib
import inspect
import json
import os
import resource
import runpy
import selectors
import socket
import stat
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from subprocess import DEVNULL, PIPE, Popen
from typing import Any, Final
from unittest import mock

PYTHON_M: Final = [sys.executable, "-P", "-m"]
MAIN: Final = "cute_logger.node.cli.main"
NOT_FORKED: Final = frozenset(("drill", "node", "sim", "up"))
"""Commands that always start without a fork: they import slowly, and few tests run them."""
NODE_SERVERS: Final = 3
MESSAGE_BYTES: Final = 1 << 18
READY: Final = b"ready"
PR_SET_CHILD_SUBREAPER: Final = 36
RESTART_S: Final = 0.5
"""Minimum duration of a restart, as long as the imports would take. Otherwise a killed leader could
return before the others have elected a new one."""


@contextmanager
def forked_processes() -> Iterator[None]:
    """Start test nodes and `cute` commands by forking during the block, if this is Linux."""
    with ExitStack() as stack:
        if sys.platform == "linux" and _adopt_orphans(False):
            Forked.inherited = _inherited(os.environ)
            Node.servers = [Server("nodes") for _ in range(NODE_SERVERS)]
            Command.server = Server("commands")
            for server in (*Node.servers, Command.server):
                stack.callback(server.close)
            for module in ("cluster", "local_node"):
                stack.enter_context(mock.patch(f"cute_logger.testing.{module}.Popen", Node))
            stack.enter_context(mock.patch("subprocess.Popen", Command))
        yield


class Forked(Popen[bytes]):
    """A `Popen` that gets its process from a fork server if it can, or else starts it as usual."""

    inherited: object

    def _server_for(self, words: list[str], streams: list[int]) -> Server | None:
        """Return the server for `python -m WORDS` with these standard streams, if there is one."""
        raise NotImplementedError

    def _execute_child(self, *arguments: Any) -> None:
        execute = super()._execute_child
        call = inspect.signature(execute).bind(*arguments).arguments
        streams = [call[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        if not (self._can_fork(call) and (server := self._server_for(call["args"][3:], streams))):
            execute(*arguments)
            return
        request = {name: call[name] for name in ("args", "env", "process_group")}
        self.pid = server.fork(request, streams)
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(call[name] for name in pipes))

    def _can_fork(self, call: Mapping[str, Any]) -> bool:
        options = ("cwd", "pass_fds", "preexec_fn", "start_new_session", "uid", "gid")
        return (
            isinstance(call["args"], list | tuple)
            and [*call["args"][:3]] == PYTHON_M
            and call["env"] is not None
            and not any(call[name] for name in options)
            and _inherited(call["env"]) == self.inherited
        )


class Node(Forked):
    servers: list[Server]

    def _server_for(self, words: list[str], streams: list[int]) -> Server:
        server = self.servers[ord(words[words.index("--id") + 1][-1]) % NODE_SERVERS]
        for each in self.servers:  # together, so that they import in parallel
            each.start()
        return server


class Command(Forked):
    server: Server

    def _server_for(self, words: list[str], streams: list[int]) -> Server | None:
        if words[0] != MAIN or NOT_FORKED.intersection(words) or not all(map(_is_pipe, streams)):
            return None
        self.server.start()
        # Waiting for it would block the event loop, on which the test's nodes may be running.
        return self.server if self.server.is_ready(timeout_s=0) else None


class Server:
    """A process that imports the modules of nodes or of commands, and forks on request."""

    _lock: Final = threading.RLock()

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._running: ExitStack | None = None
        self._is_ready = False

    def start(self) -> None:
        """Start the server unless it is running."""
        with self._lock:
            if self._running is not None:
                return
            self._running, self._is_ready = ExitStack(), False
            self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            self._running.enter_context(self._channel)
            # Python sets up `sys.stdout` by the type of its file, and commands write to pipes.
            out, err = (PIPE, PIPE) if self._kind == "commands" else (DEVNULL, None)
            with theirs:
                command = [sys.executable, "-P", __file__, self._kind]
                process = Popen(command, stdin=theirs, stdout=out, stderr=err)
            self._running.enter_context(process)
            self._running.callback(process.kill)

    def is_ready(self, timeout_s: float | None) -> bool:
        """Return whether the server has finished its imports within the timeout."""
        with self._lock:
            if not self._is_ready:
                with selectors.DefaultSelector() as selector:
                    selector.register(self._channel, selectors.EVENT_READ)
                    if selector.select(timeout_s):
                        self._is_ready = self._channel.recv(MESSAGE_BYTES) == READY
            return self._is_ready

    def fork(self, request: Mapping[str, Any], streams: list[int]) -> int:
        """Start a process with these file descriptors as its standard streams; return its pid."""
        with self._lock:
            try:
                assert self.is_ready(timeout_s=None), "the fork server exited"
                _adopt_orphans(True)
                socket.send_fds(self._channel, [json.dumps(request, default=str).encode()], streams)
                return int(self._channel.recv(MESSAGE_BYTES))
            except BaseException:
                self.close()  # a late response must not be taken for the next process's
                raise
            finally:
                _adopt_orphans(False)

    def close(self) -> None:
        if self._running is not None:
            self._running.close()
            self._running = None


def _is_pipe(descriptor: int) -> bool:
    """Return whether this is a pipe, or the socket that asyncio uses in place of one."""
    mode = os.fstat(descriptor).st_mode if descriptor >= 0 else 0
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _inherited(variables: Mapping[str, str]) -> object:
    """Return the settings that are fixed when a fork server starts; a fork needs them unchanged."""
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
    """Fork for each request. Return only in the new process, with its request and its streams."""
    channel.send(READY)
    while True:
        message, streams, _, _ = socket.recv_fds(channel, MESSAGE_BYTES, 3)
        if not message:
            sys.exit()
        read_end, write_end = os.pipe()
        if (middle := os.fork()) == 0:
            if pid := os.fork():
                os.write(write_end, b"%d" % pid)
                os._exit(0)  # the test's process adopts it
            os.close(read_end)
            os.close(write_end)
            return json.loads(message), streams
        for descriptor in (write_end, *streams):
            os.close(descriptor)
        os.waitpid(middle, 0)
        channel.send(os.read(read_end, MESSAGE_BYTES))
        os.close(read_end)


def _import_modules(kind: str) -> None:
    from cute_logger.commands.cli.main import COMMANDS
    from cute_logger.commands.cli.node_command import quick_imports
    from cute_logger.node.preload import preload

    names = ["cute_logger.node.node"]
    if kind == "commands":
        names = [COMMANDS[name].target.partition(":")[0] for name in COMMANDS.keys() - NOT_FORKED]
        names.append("cute_logger.client.sync_client")
    with quick_imports():
        for name in sorted(names):
            importlib.import_module(name, "cute_logger.commands.cli")
        if kind == "nodes":
            preload()


def main() -> None:
    _import_modules(sys.argv[1])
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
