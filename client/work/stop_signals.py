"""The handlers of SIGTERM and SIGINT while a worker runs, which a forked child does not inherit.

`Process.terminate` thus has the same effect on the child of a job as it has without a worker.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

from ..host.platforms import register_at_fork

_replaced: Final[dict[int, Callable[[int, FrameType | None], object] | int]] = {}
"""The program's own handlers, by signal."""
_forking: Final = threading.local()


@contextmanager
def handling_stop_signals(on_signal: Callable[[int], None]) -> Iterator[None]:
    """Handle SIGTERM and SIGINT for the duration of the block, if this is the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    try:
        for number in (signal.SIGTERM, signal.SIGINT):
            handler = signal.getsignal(number)
            if handler is not None:  # Python cannot restore the handler of a host such as uWSGI
                _replaced[number] = handler
                signal.signal(number, lambda received, _frame: on_signal(received))
        yield
    finally:
        _restore_handlers()


def _restore_handlers() -> None:
    for number, handler in _replaced.items():
        signal.signal(number, handler)
    _replaced.clear()


def _block_signals() -> None:
    """Delay the signals during a fork: Python discards those that it catches in a new child."""
    if numbers := set(_replaced):
        _forking.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock_signals() -> None:
    if numbers := vars(_forking).pop("blocked", None):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)


def _reset_child() -> None:
    _restore_handlers()
    _unblock_signals()


register_at_fork(
    before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_child
)
