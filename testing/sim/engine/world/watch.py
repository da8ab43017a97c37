"""The interface through which checks watch the nodes, and the entries that they apply."""

from __future__ import annotations

from typing import Any, Protocol

from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.members import Config
from cute_logger.replication.raft.messages import Message
from cute_logger.replication.state.machine import StateMachine


class MessageWatcher(Protocol):
    """An observer of messages and read indexes; `checks/lemmas.py` implements it."""

    def on_sent(self, core: RaftCore, peer: str, message: Message, now: float) -> None: ...
    def on_received(self, node_id: str, disk_id: str, message: Message, sent_at: float) -> None: ...
    def on_read_index(self, core: RaftCore, began_at: float, now: float) -> None: ...


class Watcher(Protocol):
    """An observer of everything that nodes do; `checks/checks.py` implements it."""

    promised_terms: dict[str, int]
    """The newest term in which a node has voted or acknowledged entries, by its disk id."""

    @property
    def lemmas(self) -> MessageWatcher: ...

    def violate(self, kind: str, text: str) -> None:
        """Report a broken guarantee."""

    def on_started(self, node_id: str) -> None: ...
    def check(self, node_id: str, core: RaftCore) -> None:
        """Check a node after each of its steps."""

    def check_timestamp(self, leader: str, wall_ms: int) -> None:
        """Check the timestamp that a leader is about to give a command."""

    def on_membership_applied(self, node_id: str, index: int, config: Config) -> None: ...
    def on_applied(
        self,
        node_id: str,
        index: int,
        term: int,
        command: memoryview | None,
        results: list[Any],
        machine: StateMachine,
    ) -> None: ...


class WatchedMachine:
    """A state machine wrapper that reports every entry and its results to the watcher."""

    def __init__(self, node_id: str, machine: StateMachine, checks: Watcher) -> None:
        self._node_id = node_id
        self._machine = machine
        self._checks = checks

    @property
    def applied_index(self) -> int:
        return self._machine.applied_index

    def ready(self) -> bool:
        return self._machine.ready()

    def apply_membership(self, index: int, config: Config) -> None:
        self._machine.apply_membership(index, config)
        self._checks.on_membership_applied(self._node_id, index, config)

    def apply(self, index: int, term: int, command: memoryview | None) -> Any:
        results = self._machine.apply(index, term, command)
        self._checks.on_applied(self._node_id, index, term, command, results, self._machine)
        return results
