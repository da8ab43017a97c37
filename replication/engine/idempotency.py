"""The check that an idempotency key that is sent with a topic's name is stored once in the topic.

Apply looks for a key only in the append's partition. But two appends with one idempotency key go
to different partitions if their records have different keys. So the leader proposes such an append
only if no partition remembers its key, and no append in flight to the topic has it.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from ...common.partitions import partition_name, split_partition, topic_of
from ..errors import Refused
from ..model.partitions import partitions_of
from ..state.commands import AppendBatch, Command
from ..state.duplicates import FirstReceipt
from ..state.machine import StateMachine
from .guards import LeadershipCheck, Verdict


def partitions_with_key(machine: StateMachine, topic: str, key: str) -> list[str]:
    """Return the partitions that remember an idempotency key, latest append first."""
    streams, log_time = machine.streams, machine.log_time
    found = [
        (appended.index, name)
        for name in partitions_of(streams, topic)
        if (appended := streams[name].keys.find(key, log_time)) is not None
    ]
    return [name for _, name in sorted(found, reverse=True)]


def outcome_of_retry(machine: StateMachine, command: Command) -> FirstReceipt | Refused | None:
    """Like `StateMachine.duplicate_of`, but a conflict names the partition that has the key."""
    outcome = machine.duplicate_of(command)
    if not isinstance(command, AppendBatch):
        return outcome
    if isinstance(outcome, Refused) and "first_offset" in outcome.facts:
        outcome.facts.setdefault("stream", partition_name(*split_partition(command.stream)))
    return outcome


class KeysInFlight:
    """The idempotency keys of the appends that are proposed, and not yet applied.

    All guards share it, so each command is read once, and none is read while no guard asks.
    """

    def __init__(self) -> None:
        self.read_to = 0
        """Number of the last command that was read."""
        self.numbers: dict[tuple[str, str], int] = {}
        """Number of the last append with each topic and key."""

    def read(self, ahead: Iterator[tuple[int, Command]]) -> None:
        """Add the keys of the numbered commands, which follow those that were read."""
        for number, command in ahead:
            if isinstance(command, AppendBatch) and command.key is not None:
                self.numbers[topic_of(command.stream), command.key] = number
            self.read_to = number

    def forget(self, ended: Iterator[tuple[int, Command]]) -> None:
        """Drop the keys of the numbered commands, which are no longer in flight."""
        for number, command in ended:
            if isinstance(command, AppendBatch) and command.key is not None:
                topic_and_key = topic_of(command.stream), command.key
                if self.numbers.get(topic_and_key) == number:
                    del self.numbers[topic_and_key]


class NewKey:
    """A guard that lets an append pass only if its idempotency key is new to its topic.

    Otherwise the outcome is the original's receipt, or IdempotencyConflict. It need not wait for an
    earlier leader's entries: nothing is proposed until they are applied.
    """

    def __init__(
        self, command: AppendBatch, key: str, machine: StateMachine, in_flight: KeysInFlight
    ) -> None:
        self.leadership: LeadershipCheck | None = None
        self._command = command
        self._topic = topic_of(command.stream)
        self._key = key
        self._machine = machine
        self._in_flight = in_flight

    @property
    def cleared(self) -> int:
        return self._in_flight.read_to

    def check(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | FirstReceipt | Refused:
        """Check the key against the state and `ahead`, the commands in flight above `cleared`."""
        self._in_flight.read(ahead)
        if (self._topic, self._key) in self._in_flight.numbers:
            return Verdict.WAIT  # that append may still be refused
        conflict = None
        # Appends by partitions' names may have used the key too, for other records.
        for name in partitions_with_key(self._machine, self._topic, self._key):
            outcome = outcome_of_retry(self._machine, replace(self._command, stream=name))
            if isinstance(outcome, FirstReceipt):
                return outcome
            conflict = conflict or outcome
        return conflict or Verdict.HOLDS
