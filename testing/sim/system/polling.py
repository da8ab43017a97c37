"""The replacements for `select.epoll`, `select.poll` and `select.select`."""

from __future__ import annotations

import select
import sys
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from typing import Any, Final

from .kernel import Signal, kernel
from .sockets import FIRST_DESCRIPTOR, endpoints
from .tcp import Endpoint

POLL_S: Final = 10e-6
"""Duration of a poll that does not block; other threads run meanwhile, and faults may strike."""


def _descriptor_of(file: Any) -> int:
    descriptor: int = file if isinstance(file, int) else file.fileno()
    if 0 <= descriptor < FIRST_DESCRIPTOR:
        kernel.refuse(
            "waiting for a pipe, a terminal or a C library's socket is not simulated: "
            "put a stand-in in its place"
        )
    return descriptor


class Epoll:
    """A level-triggered poller."""

    def __init__(self) -> None:
        self._number = kernel.number()
        self._watched: dict[int, tuple[Endpoint, int]] = {}
        self._maybe_ready: dict[int, None] = {}
        self._changed = Signal()

    def register(self, file: Any, events: int = select.POLLIN | select.POLLOUT) -> None:
        descriptor = _descriptor_of(file)
        if descriptor not in endpoints:
            raise ValueError(f"invalid file descriptor {descriptor}")
        endpoint = endpoints[descriptor]
        self._watched[descriptor] = endpoint, events | select.POLLHUP
        endpoint.watchers[self._number] = partial(self._mark_ready, descriptor)
        self._mark_ready(descriptor)

    modify = register

    def unregister(self, file: Any) -> None:
        descriptor = _descriptor_of(file)
        self._maybe_ready.pop(descriptor, None)
        if descriptor in self._watched:
            self._watched.pop(descriptor)[0].watchers.pop(self._number, None)

    def close(self) -> None:
        for descriptor in list(self._watched):
            self.unregister(descriptor)

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        """Return the ready descriptors and events; a None or negative `timeout` never expires."""
        if not self._watched and timeout == 0:  # `selectors` tries this when it is imported
            return []
        if timeout == 0 or (self._maybe_ready and self._ready()):
            kernel.sleep(POLL_S)
            ready = self._ready()
        else:
            ready = self._changed.wait(
                self._ready, None if timeout is None or timeout < 0 else timeout
            )
        if 0 < maxevents < len(ready):
            del ready[maxevents:]
            for descriptor, _ in ready:  # the others come first next time
                self._maybe_ready[descriptor] = self._maybe_ready.pop(descriptor)
        return ready

    def _mark_ready(self, descriptor: int) -> None:
        endpoint, wanted = self._watched[descriptor]
        if endpoint.events(wanted):
            self._maybe_ready[descriptor] = None
            self._changed.notify()

    def _ready(self) -> list[tuple[int, int]]:
        ready = []
        for descriptor in list(self._maybe_ready):
            endpoint, wanted = self._watched[descriptor]
            if events := endpoint.events(wanted):
                ready.append((descriptor, events))
            else:
                del self._maybe_ready[descriptor]
        return ready


class Poll(Epoll):
    """A poller whose timeout is in milliseconds."""

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        return super().poll(None if timeout is None else timeout / 1000)


def select_descriptors(
    readers: Iterable[Any],
    writers: Iterable[Any],
    exceptional: Iterable[Any],
    timeout: float | None = None,
) -> tuple[list[Any], list[Any], list[Any]]:
    wanted = {select.POLLIN: list(readers), select.POLLOUT: list(writers)}
    masks: dict[int, int] = {}
    for event, files in wanted.items():
        for descriptor in map(_descriptor_of, files):
            masks[descriptor] = masks.get(descriptor, 0) | event
    with closing(Epoll()) as poller:
        for descriptor, mask in masks.items():
            poller.register(descriptor, mask)
        ready = dict(poller.poll(timeout))
    readable, writable = (
        [file for file in files if ready.get(_descriptor_of(file), 0) & event]
        for event, files in wanted.items()
    )
    return readable, writable, []


def install() -> None:
    """Make `selectors` choose epoll on every system; asyncio must not be imported yet."""
    vars(select).pop("kqueue", None)
    vars(select).update(epoll=Epoll, EPOLLIN=select.POLLIN, EPOLLOUT=select.POLLOUT)
    sys.modules.pop("selectors", None)  # `socket` may have imported it, with the real functions
    vars(select).update(poll=Poll, select=select_descriptors)
