"""The client's hooks for the child of a fork, also if the host forks without Python's hooks.

uWSGI does so by default. Every call, log line and batch therefore begins with `notice_fork`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from .native import thread_rlock
from .platforms import byte_cleared_by_fork, process_id, register_at_fork

_cleared_byte: Final = byte_cleared_by_fork()
same_process: Final = _cleared_byte or bytearray(1)
"""A byte that is 0 if `notice_fork` is known to have work, for code that cannot afford the call."""
same_process[0] = 1

_hooks: Final[list[Callable[[], None]]] = []
_reopening_hooks: Final[list[Callable[[], None]]] = []
_locks: Final[dict[int, threading.RLock]] = {}
"""A lock for each process id, since an inherited one may be held."""
_running_in: Final[set[int]] = set()
"""Ids of the processes that are running the hooks."""
_owner = process_id()
"""Id of the process to which the clients' threads and connections belong."""


def after_fork(hook: Callable[[], None]) -> None:
    """Have `hook` called in the child of a fork, to give up what belongs to the parent.

    The hooks must work in any order, because that of imports changes if they are lazy.
    """
    _hooks.append(hook)


def reopen_after_fork(hook: Callable[[], None]) -> None:
    """Have `hook` called after all those of `after_fork`, to open what the child needs."""
    _reopening_hooks.append(hook)


def notice_fork() -> None:
    """Run the hooks if this is the child of a fork, and they have not run yet."""
    if same_process[0] and (_cleared_byte is not None or process_id() == _owner):
        return
    pid = process_id()
    with _locks.setdefault(pid, thread_rlock()):
        is_pending = pid != _owner or not same_process[0]
        if is_pending and pid not in _running_in:  # a finalizer or a hook may use a client
            _run_hooks()


def current_process_id() -> int:
    """Return the id of this process, mostly without a system call."""
    notice_fork()
    return _owner


def _run_hooks() -> None:
    global _owner
    pid = process_id()
    try:
        _running_in.add(pid)
        for hook in _hooks + _reopening_hooks:
            hook()
        _owner = pid
        same_process[0] = 1
    finally:
        _running_in.clear()


def _notice_in_child() -> None:
    """Run the hooks, unless an earlier hook of the program has used a client and so run them."""
    if process_id() != _owner:
        same_process[0] = 0  # an emulator may accept the advice without clearing the byte
    notice_fork()


register_at_fork(after_in_child=_notice_in_child)
