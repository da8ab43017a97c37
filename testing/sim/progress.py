"""Progress reports of `cute sim`, and its end at Ctrl-C or SIGTERM."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

import click

PROGRESS_S: Final = 10.0
PROGRESS_SEEDS: Final = 500


class Terminated(KeyboardInterrupt):
    """SIGTERM arrived. Like Ctrl-C, it unwinds the stack, which ends the worker processes."""


class Progress:
    """The count of finished seeds, which is reported on stderr."""

    def __init__(self, total: int) -> None:
        self.failed: list[int] = []
        self._total = total
        self._finished = 0
        self._reported_at = time.monotonic()

    def __str__(self) -> str:
        return f"{self._finished:,} of {self._total:,} seeds"

    def add(self, seed: int, *, has_failed: bool) -> None:
        self._finished += 1
        if has_failed:
            self.failed.append(seed)
        is_due = time.monotonic() > self._reported_at + PROGRESS_S
        if is_due or self._finished % PROGRESS_SEEDS == 0:
            self._reported_at = time.monotonic()
            click.echo(self, err=True)


@contextmanager
def report_progress(total: int) -> Iterator[Progress]:
    """Yield a count of seeds, and print it if Ctrl-C or SIGTERM ends the block."""
    progress = Progress(total)
    with _unwind_at_sigterm():
        try:
            yield progress
        except KeyboardInterrupt:
            text = f"interrupted after {progress}, {len(progress.failed):,} failed"
            if progress.failed:
                text += f": the first was seed {progress.failed[0]}"
            click.echo(text, err=True)
            raise


@contextmanager
def _unwind_at_sigterm() -> Iterator[None]:
    """Let SIGTERM end the process only after the block has cleaned up."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, _raise_terminated)
    try:
        yield
    except Terminated:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
        raise  # a container's first process survives that signal
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _raise_terminated(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # `timeout` sends it twice
    raise Terminated
