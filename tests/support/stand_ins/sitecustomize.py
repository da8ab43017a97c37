"""Stand-ins for macOS and Windows on Linux.

Put this folder on PYTHONPATH, and set TEST_SYSTEM to `darwin` or `win32`. The package and its tests
then import altered views of some standard modules; other libraries keep the real ones. A stand-in
has only the differences in this file, so a pass does not prove that the real system works.
"""

from __future__ import annotations

import builtins
import errno
import fcntl
import os
import signal
import socket
import sys
from collections import defaultdict

SYSTEM = os.environ["TEST_SYSTEM"]
TESTS = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
ABSENT = object()
F_GETPATH, F_FULLFSYNC = 50, 51
O_BINARY = 1 << 29

changes: dict[str, dict[str, object]] = defaultdict(dict)
"""The attributes that differ from Linux's, by module."""
absent_modules: set[str] = set()
real_import = builtins.__import__


def remove(module: str, names: str) -> None:
    changes[module].update(dict.fromkeys(names.split(), ABSENT))


def failure(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def view_of(module):
    """Return the module with its `changes`. Assignments reach the real module."""
    changed = changes[module.__name__]

    class View:
        def __getattribute__(self, name):
            if changed.get(name) is ABSENT:
                raise AttributeError(f"{SYSTEM} has no {module.__name__}.{name}")
            return changed[name] if name in changed else getattr(module, name)

        def __setattr__(self, name, value):
            setattr(module, name, value)

        def __delattr__(self, name):
            delattr(module, name)

    return View()


def import_for_system(name, globals=None, locals=None, fromlist=(), level=0):  # noqa: A002
    module = real_import(name, globals, locals, fromlist, level)
    file = str((globals or {}).get("__file__"))
    is_ours = "/cute_logger/" in file or (file.startswith(TESTS) and file != __file__)
    # click's core expands wildcards on Windows.
    if level or not (is_ours or file.endswith("/click/core.py")):
        return module
    if name in absent_modules:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    return view_of(module) if name in changes else module


def refuse_proc(path) -> None:
    if f"{path}/".startswith("/proc/"):
        raise failure(errno.ENOENT)


def leave_linux() -> None:
    """Take away /proc, and the names that only Linux has."""

    def audit(event, arguments):
        if event in ("open", "os.listdir", "os.scandir"):
            refuse_proc(arguments[0])

    def readlink(path):
        refuse_proc(path)
        return os.readlink(path)

    sys.addaudithook(audit)
    changes["os"]["readlink"] = readlink
    changes["sys"]["platform"] = SYSTEM
    remove("os", "eventfd fdatasync memfd_create pidfd_open pipe2 splice waitid O_DIRECT O_TMPFILE")
    remove("os", "posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity")
    remove("resource", "prlimit RUSAGE_THREAD")
    remove("select", "epoll POLLRDHUP")
    remove("selectors", "EpollSelector")
    remove("socket", "MSG_MORE TCP_CORK TCP_INFO TCP_QUICKACK TCP_USER_TIMEOUT")
    remove("time", "CLOCK_BOOTTIME")


def become_macos() -> None:
    def control(descriptor, command, argument=0):
        if command == F_FULLFSYNC:
            return os.fsync(descriptor)
        if command == F_GETPATH:
            return os.readlink(b"/proc/self/fd/%d" % descriptor).ljust(len(argument), b"\0")
        return fcntl.fcntl(descriptor, command, argument)

    changes["fcntl"].update(fcntl=control, F_FULLFSYNC=F_FULLFSYNC, F_GETPATH=F_GETPATH)
    changes["socket"].update(TCP_KEEPIDLE=ABSENT, TCP_KEEPALIVE=socket.TCP_KEEPIDLE)
    bind_as_bsd()


def bind_as_bsd() -> None:
    """Allow no abstract names, one loopback address, and no second socket on a bound address."""
    real_bind, real_listen = socket.socket.bind, socket.socket.listen

    def bind(self, address):
        if self.family == socket.AF_UNIX and os.fsencode(address).startswith(b"\0"):
            raise failure(errno.ENOENT)
        is_loopback = self.family == socket.AF_INET and address[0].startswith("127.")
        if is_loopback and address[0] != "127.0.0.1":
            raise failure(errno.EADDRNOTAVAIL)
        real_bind(self, address)
        self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)  # Linux shares it otherwise

    def listen(self, *backlog):
        self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # to pass sockets in TIME_WAIT
        real_listen(self, *backlog)

    socket.socket.bind, socket.socket.listen = bind, listen


def become_windows() -> None:
    absent_modules.update(["fcntl", "grp", "pty", "pwd", "resource", "termios"])
    changes["os"]["name"] = "nt"
    remove("os", "chown fork geteuid getuid killpg register_at_fork set_blocking sysconf uname")
    remove("os", "pread pwrite pwritev readv statvfs writev O_DIRECTORY O_NOFOLLOW O_NONBLOCK")
    remove("select", "poll POLLHUP POLLIN POLLOUT")
    remove("signal", "alarm pthread_kill pthread_sigmask setitimer")
    remove("signal", "SIGALRM SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP")
    remove("socket", "AF_UNIX MSG_DONTWAIT SO_REUSEPORT")
    remove("time", "clock_gettime tzset")
    for stream in (sys.stdout, sys.stderr):
        if not stream.isatty():
            stream.reconfigure(encoding="cp1252", errors=stream.errors)
    open_in_text_mode()
    remove_signal_handlers_of_loops()


def open_in_text_mode() -> None:
    """Without O_BINARY, `os.read` drops the CR of CRLF, and takes 0x1A for the end of the file."""
    in_text_mode = set()

    def open_file(path, flags, mode=0o777):
        descriptor = os.open(path, flags & ~O_BINARY, mode)
        (in_text_mode.discard if flags & O_BINARY else in_text_mode.add)(descriptor)
        return descriptor

    def read(descriptor, size):
        data = os.read(descriptor, size)
        if descriptor not in in_text_mode:
            return data
        if b"\x1a" in data:
            os.lseek(descriptor, 0, os.SEEK_END)
        return data.split(b"\x1a")[0].replace(b"\r\n", b"\n")

    changes["os"].update(O_BINARY=O_BINARY, open=open_file, read=read)


def remove_signal_handlers_of_loops() -> None:
    """A signal wakes the loop of `asyncio.run`, but the loop takes no handlers."""
    import asyncio

    add_handler = asyncio.SelectorEventLoop.add_signal_handler

    async def with_wakeup(main):
        add_handler(asyncio.get_running_loop(), signal.SIGWINCH, lambda: None)
        return await main

    changes["asyncio"]["run"] = lambda main: asyncio.run(with_wakeup(main))
    del asyncio.SelectorEventLoop.add_signal_handler  # the base class raises NotImplementedError


leave_linux()
{"darwin": become_macos, "win32": become_windows}[SYSTEM]()
builtins.__import__ = import_for_system
