"""Installs the simulated operating system, and blocks the calls that it cannot simulate."""

from __future__ import annotations

import _thread
import signal
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from typing import Any, Final

from .kernel import NotSimulated, kernel

_PROCESSES = "subprocesses are not simulated: start each program with sim.program or sim.run"
_SIGNALS = "a real signal is not simulated: use os.kill(os.getpid(), …)"
_NAMES = "a real look-up of a name is not simulated: use socket.getaddrinfo"
REFUSED_EVENTS: Final = {
    "socket.__new__": "a real socket is not simulated: use socket.socket or asyncio",
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn"), _PROCESSES),
    **dict.fromkeys(("os.fork", "os.forkpty"), _PROCESSES),
    **dict.fromkeys(("os.kill", "os.killpg", "signal.pthread_kill"), _SIGNALS),
    **dict.fromkeys(("socket.getaddrinfo", "socket.gethostbyname"), _NAMES),
}
"""Python audit events that abort a run, each with a message that suggests an alternative."""
_DATABASE = "keep the table in sqlite3, or in a dict of the scenario"
REFUSED_LIBRARIES: Final = {
    "confluent_kafka": "use aiokafka or kafka-python",
    "grpc": "put a stand-in in its place",
    "MySQLdb": _DATABASE,
    "psycopg": _DATABASE,
    "psycopg2": _DATABASE,
    "pycurl": "use httpx, requests or aiohttp",
    "zmq": "put a stand-in in its place",
}
"""Libraries whose C code opens sockets that cannot be intercepted, each with an alternative."""


class LibraryNotSimulated(NotSimulated, ImportError):
    """A refused import; also an ImportError, so that an optional library counts as missing."""


class _ImportBlocker:
    @staticmethod
    def find_spec(name: str, *_: object) -> ModuleSpec | None:
        if name in REFUSED_LIBRARIES:
            raise LibraryNotSimulated(f"{name} opens real sockets: {REFUSED_LIBRARIES[name]}")
        if name == "uvloop":
            return spec_from_file_location(name, Path(__file__).with_name("uvloop.py"))
        return None


def blocked_call(what: str) -> Callable[..., None]:
    """Return a stand-in for a function that is refused with the message `what`."""
    return lambda *_, **__: kernel.refuse(what)


def install() -> None:
    """Install the simulated system. Call this before other modules import the real functions."""
    assert "asyncio" not in sys.modules, "asyncio was imported before the simulator"
    # The C versions keep their state for each real thread, and block it.
    vars(sys)["modules"].update(_asyncio=None, _queue=None)
    from . import threads

    threads.install()  # before `logging` and `sqlite3` make their locks
    from . import databases, determinism, polling, process_state, sockets

    for part in (sockets, polling, determinism, databases, process_state):
        part.install()
    import ssl

    for name in ("wrap_socket", "wrap_bio"):
        setattr(
            ssl.SSLContext, name, blocked_call("TLS is not simulated: use http://, and no `ca`")
        )
    for name in ("start_new", "start_new_thread", "start_joinable_thread"):
        setattr(_thread, name, blocked_call("a real thread is not simulated: use threading.Thread"))
    for name in ("alarm", "setitimer"):
        setattr(signal, name, blocked_call("alarms are not simulated: use timeouts, or a thread"))
    sys.meta_path.insert(0, _ImportBlocker)


def block_real_io(imported: list[str]) -> None:
    """Block real sockets and subprocesses from now on; append imported modules to `imported`."""

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in REFUSED_EVENTS:
            kernel.refuse(REFUSED_EVENTS[event])
        elif event == "import":
            imported.append(args[0])

    sys.addaudithook(audit)
