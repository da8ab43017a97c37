"""The base of the groups of checks."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from .records import Violation

if TYPE_CHECKING:
    from .observer import Observer


class Checks:
    """One group of checks of one process."""

    def __init__(self, observer: Observer) -> None:
        self.observer = observer
        self.process = observer.process
        self.id = observer.process.id
        self.core = observer.process.core
        self.wal = observer.process.wal
        self.disk = observer.process.disk
        self.history = observer.process.history

    def fail(self, rule: str, facts: str) -> NoReturn:
        raise Violation(rule, f"{self.id} in term {self.wal.term} {facts}")
