"""Preparing a client's thread for uWSGI, and warning of options under which it cannot work."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import signal
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from ..protocol.batches import import_decoders
from .stderr import write_line

_FALSE: Final = (b"false", b"off", b"no", b"n", b"0")
_reported: Final[set[str]] = set()


def prepare_for_uwsgi() -> None:
    """Call this before a thread starts. Under uWSGI, it prints each problem once."""
    uwsgi = _running_uwsgi()
    if uwsgi is None:
        return
    if _will_fork(uwsgi):
        # Its fork does not wait for the thread's imports, whose locks a worker would find held.
        import_decoders()
    for problem in _problems(uwsgi):
        if problem not in _reported:
            _reported.add(problem)
            write_line(sys.__stderr__, f"cute_logger: {problem}")


def start_without_stop_signals(start: Callable[[], object]) -> None:
    """Call `start`, which starts a thread. Under uWSGI, that thread blocks the stop signals.

    uWSGI runs the exit hooks inside its signal handler, on the thread that the kernel has chosen.
    A thread of the client would wait there for itself, and its records would be lost. A new thread
    inherits the mask of its creator; setting its own would be too late.
    """
    if sys.platform == "win32" or _running_uwsgi() is None:
        start()
        return
    already_blocked = _signal.pthread_sigmask(signal.SIG_BLOCK, ())
    added = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM} - already_blocked
    try:
        _signal.pthread_sigmask(signal.SIG_BLOCK, added)
        start()
    finally:
        # A handler could raise at the entry of the wrapper in `signal`, and leave them blocked.
        _signal.pthread_sigmask(signal.SIG_UNBLOCK, added)


def _running_uwsgi() -> Any | None:
    """Return the server's module. A program may have its own of that name, and its tests a mock."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi if isinstance(getattr(uwsgi, "has_threads", None), int) else None


def _problems(uwsgi: Any) -> Iterator[str]:
    if not uwsgi.has_threads:
        yield (
            "uWSGI runs without threads, so an idle worker sends no buffered records and renews no "
            "leases: start it with --enable-threads"
        )
    if _will_fork(uwsgi) and not _is_set(uwsgi, "py-call-uwsgi-fork-hooks"):
        yield (
            "a client is in use before uWSGI forks, so a worker can hang at its start: "
            "start uWSGI with --lazy-apps or --py-call-uwsgi-fork-hooks"
        )
    if _is_set(uwsgi, "max-requests") and _has_unsafe_thread_exit(uwsgi):
        yield (
            "with --max-requests and --threads, a worker of this uWSGI ends without exit hooks and "
            "drops its buffered records: upgrade uWSGI, or use a producer's flush() and "
            "LogHandler(wait=True)"
        )
    for option in ("skip-atexit", "skip-atexit-teardown"):
        if _is_set(uwsgi, option):
            yield (
                f"with uWSGI's --{option}, a worker that ends drops its buffered records: remove "
                "that option, or use a producer's flush() and LogHandler(wait=True)"
            )


def _will_fork(uwsgi: Any) -> bool:
    """Return whether this process loads the application for workers that are yet to be forked."""
    if uwsgi.worker_id():
        return False
    helpers = ("mule_id", "i_am_the_spooler")  # these have no worker id either
    if any(hasattr(uwsgi, name) and getattr(uwsgi, name)() for name in helpers):
        return False
    return getattr(uwsgi, "numproc", 0) != 1 or bool(uwsgi.masterpid())


def _has_unsafe_thread_exit(uwsgi: Any) -> bool:
    has_several = _is_set(uwsgi, "threads") and uwsgi.opt["threads"] != b"1"
    return has_several and uwsgi.version_info < (2, 0, 27)


def _is_set(uwsgi: Any, option: str) -> bool:
    value = uwsgi.opt.get(option)
    if isinstance(value, list):  # the option was repeated
        value = value[-1]
    return value.lower() not in _FALSE if isinstance(value, bytes) else bool(value)
