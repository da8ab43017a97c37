"""Deliberate bugs in admission control, and in state that outlives a stream."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from cute_logger.replication.api.writes import Writes
from cute_logger.replication.engine import guards
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.state.commands import CreateStream, DeleteStream
from cute_logger.replication.state.handlers import streams
from cute_logger.replication.state.idempotency_keys import KeyTable
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.stream import Stream
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import mutation

SHORT_DISKS = Mode("short disks", {"disk_short": 1}, fault_every_s=1.5, varies=False)
OPERATED = Mode(
    "operated",
    {"power_writing": 2, "kill_writing": 2, "power": 2},
    fault_every_s=0.5,
    duration_s=20.0,
    claimers=0,
    workers=0,
    has_indexes=False,
    varies=False,
)


@mutation("a repeat is refused for want of room", "UnlessDuplicate.check", SHORT_DISKS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guards, "FirstReceipt", ())


@mutation("what makes room is refused for want of it", "Writes.submit", SHORT_DISKS, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Writes.submit

    def submit(self: Writes, command: Any, body_bytes: int, *rest: Any) -> Any:
        if not body_bytes and (refusal := self._excess_error([])):
            raise refusal
        return original(self, command, body_bytes, *rest)

    patch.setattr(Writes, "submit", submit)


@mutation("nothing is ever taken", "Writes.submit", "quiet")
def _(patch: pytest.MonkeyPatch) -> None:
    def submit(self: Writes, *_: Any) -> Any:
        raise NoLeader("nobody leads")

    patch.setattr(Writes, "submit", submit)


@mutation(
    "settings altered meanwhile are in the checkpoint", "Stream.alter", OPERATED, is_rare=True
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Stream.alter

    def alter(self: Stream, changes: Any, log_time: int, *, remembers: bool) -> None:
        self.config |= changes
        before = self.config
        original(self, changes, log_time, remembers=remembers)
        self.config = before

    patch.setattr(Stream, "alter", alter)


@mutation("idempotency keys outlive their stream", "streams.create_stream", OPERATED)
def _(patch: pytest.MonkeyPatch) -> None:
    former: dict[tuple[StateMachine, str], KeyTable] = {}
    create, delete = streams.create_stream, streams.delete_stream

    def delete_stream(self: StateMachine, command: DeleteStream, index: int, term: int) -> Any:
        if command.name in self.streams:
            stream = self.streams[command.name]
            former[self, command.name], stream.keys = stream.keys, Mock()  # which apply empties
        return delete(self, command, index, term)

    def create_stream(self: StateMachine, command: CreateStream, index: int, term: int) -> Any:
        made = create(self, command, index, term)
        if (self, command.name) in former:
            self.streams[command.name].keys = former.pop((self, command.name))
        return made

    patch.setitem(StateMachine._HANDLERS, DeleteStream, delete_stream)
    patch.setitem(StateMachine._HANDLERS, CreateStream, create_stream)
