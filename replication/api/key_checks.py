"""The leader's check of the keys of compacted topics that have routed one, in the background.

It moves each such topic through the stages of `state/key_marks.py`, and delays no writer. Its
progress is in memory only: a new leader reads an unchecked topic from its start.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextvars import Context
from dataclasses import dataclass
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

from ...common.partitioners import Partitioner
from ...common.partitions import partition_name, topic_of
from ...common.rate_limit import rate_limited
from ...storage.errors import StorageError
from .. import levels
from ..engine.engine import Engine
from ..engine.guards import SameStream, Verdict
from ..engine.routing import affects, may_change_routing
from ..errors import Refused, ReplicationError
from ..model.partitions import is_topic, partition_count, partitions_of
from ..model.types import UNROUTED, StreamConfig
from ..runtime import clock
from ..state import settings
from ..state.commands import AlterStream, Command
from ..state.kafka.transaction import OpenTransaction
from ..state.key_marks import ROUTED_KEYS, KeyStage, key_stage, routed_by, stage_mark
from ..state.machine import StateMachine
from ..state.stream import Stream
from .key_placement import KeyScan, MisplacedRecord
from .reads import Reads
from .writes import Writes

logger = logging.getLogger(__name__)

SCANS_MAX: Final = 2
"""Number of topics that are read at a time."""
PAUSE_FACTOR: Final = 20
"""Pause before the keys of a split topic are read again, as a multiple of the last read's time."""
LISTED_MAX: Final = 20
_TRANSACTION_POLL_S: Final = 0.1
_MARK_TIMEOUT_S: Final = 10.0

_Transactions: TypeAlias = dict[int, OpenTransaction]
"""Open Kafka transactions, by their producer's id."""


class SameSettings(SameStream):
    """A guard that lets a mark pass only if its topic has not changed since it was checked.

    Otherwise the outcome is RECHECK.
    """

    def __init__(self, partitions: Sequence[Stream], machine: StateMachine) -> None:
        self._first = partitions[0]
        self._config = self._first.config
        self._count = len(partitions)
        # Nothing is proposed until the entries of earlier leaders are applied.
        super().__init__(self._first.name, self._first.identity, machine, knows_all=lambda: True)

    def check(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | Refused:
        commands, topic = [*ahead], self._first.name
        if (verdict := super().check(iter(commands))) is not Verdict.HOLDS:
            return Verdict.WAIT if verdict is Verdict.WAIT else Verdict.RECHECK
        routings = [(topic, UNROUTED)]
        if any(may_change_routing(each) and affects(each, routings) for _, each in commands):
            return Verdict.WAIT
        count = partition_count(self._machine.streams, topic)
        is_same = self._first.config is self._config and count == self._count
        return Verdict.HOLDS if is_same else Verdict.RECHECK


@dataclass(slots=True)
class _Attempt:
    """A check that did not end in `CHECKED`."""

    config: StreamConfig
    extents: list[tuple[int, int, int]]
    """The contents of the partitions when it began."""
    pause_until: float


class KeyChecks:
    """The scans of compacted topics' keys, and the marks that record their results."""

    def __init__(self, writes: Writes, reads: Reads) -> None:
        self._writes = writes
        self._reads = reads
        self._machine: StateMachine
        self._scans: WeakKeyDictionary[Stream, KeyScan] = WeakKeyDictionary()
        """The scans of the topics that are not checked yet, by their first partition."""
        self._attempts: WeakKeyDictionary[Stream, _Attempt] = WeakKeyDictionary()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(SCANS_MAX)
        self._unchecked: tuple[int, list[str]] = -1, []
        """An applied index, and the topics that awaited a check then."""

    def attach(self, engine: Engine) -> None:
        self._machine = engine.machine
        self._unchecked = -1, []

    def cancel(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    def scan_of(self, partitions: Sequence[Stream], partitioner: Partitioner) -> KeyScan:
        """Return a topic's scan, which continues the last one if that had the same placement."""
        scan, count = self._scans.get(partitions[0]), len(partitions)
        if scan is None or (scan.partitioner, len(scan.checked_to)) != (partitioner, count):
            scan = self._scans[partitions[0]] = KeyScan(partitioner, count)
        return scan

    def split_topics(self) -> dict[str, str]:
        """Return the `partitioner` of topics whose tombstones stay until they are repaired."""
        streams, found = self._machine.streams, dict[str, str]()
        for topic in self._unchecked_topics():
            config = streams[topic].config
            partitioner = settings.partitioner_of(config)
            stage = key_stage(config, partition_count(streams, topic))
            if (partitioner is None or stage is KeyStage.SPLIT) and len(found) < LISTED_MAX:
                found[topic] = partitioner or settings.UNSET_PARTITIONER
        return found

    def poll(self) -> None:
        """Start the checks that are due; called every second."""
        if not self._writes.knows_all():
            self.cancel()
            return
        for topic in self._unchecked_topics():
            self.start(topic)

    def start(self, topic: str) -> None:
        """Check a topic's keys in the background, if that is due."""
        if topic in self._tasks or not self._is_due(topic):
            return
        # In a request's context, the marks would count as actions of its caller.
        task = self._tasks[topic] = asyncio.create_task(self._run(topic), context=Context())
        task.add_done_callback(lambda _: self._tasks.pop(topic))

    def _unchecked_topics(self) -> list[str]:
        machine = self._machine
        if self._unchecked[0] != machine.applied_index:
            compacted = [name for name, each in machine.streams.items() if each.is_compacted]
            self._unchecked = machine.applied_index, [*filter(self._is_unchecked, compacted)]
        return self._unchecked[1]

    def _is_unchecked(self, topic: str) -> bool:
        streams = self._machine.streams
        if not is_topic(streams, topic) or topic_of(topic) != topic:
            return False
        config = streams[topic].config
        if not streams[topic].is_compacted or not settings.has_routed(config):
            return False
        count = partition_count(streams, topic)
        return not settings.has_free_keys(config) and not settings.has_checked_keys(config, count)

    def _is_due(self, topic: str) -> bool:
        if self._machine.feature_level < levels.ONE_LOG or not self._is_unchecked(topic):
            return False
        first = self._machine.streams[topic]
        if settings.partitioner_of(first.config) is None:
            return False
        last = self._attempts.get(first)
        if last is None or last.config is not first.config:
            return True
        return clock.now() >= last.pause_until and last.extents != self._extents(topic)

    def _partitions(self, topic: str) -> list[Stream]:
        streams = self._machine.streams
        return [streams[name] for name in partitions_of(streams, topic)]

    def _extents(self, topic: str) -> list[tuple[int, int, int]]:
        return [
            (each.log_start_offset, each.next_offset, each.size_bytes)
            for each in self._partitions(topic)
        ]

    async def _run(self, topic: str) -> None:
        try:
            while self._is_due(topic):
                await self._advance(self._partitions(topic))
        except ReplicationError:
            pass  # the leader has changed, or the topic is gone; otherwise the next poll repeats it
        except (OSError, StorageError) as error:
            facts = rate_limited(stream=topic, reason=str(error))
            logger.warning("cannot check the keys of a topic", extra=facts)

    async def _advance(self, partitions: Sequence[Stream]) -> None:
        """Read the keys that are not checked yet, and record the stage that follows."""
        first, count = partitions[0], len(partitions)
        config, guard = first.config, SameSettings(partitions, self._machine)
        partitioner, stage = settings.partitioner_of(config), key_stage(config, count)
        assert partitioner is not None
        holding = self._holding_transactions(partitions) if stage is KeyStage.REFUSING else {}
        while True:
            async with self._turns:
                extents, began = self._extents(first.name), clock.now()
                scan = self.scan_of(partitions, partitioner)
                found, cause = await self._next_stage(scan, partitions, stage)
                pause_until = clock.now() + PAUSE_FACTOR * (clock.now() - began)
            if found is KeyStage.SPLIT or not holding:
                break
            holding = await self._wait_for_an_end(holding)
        if found is not stage:
            # A hash that the keys do not fit has yet to pass the check of its first routed key.
            routed = routed_by(config) if found is KeyStage.SPLIT else None
            changes = {ROUTED_KEYS: routed or partitioner, **stage_mark(found, count)}
            if not await self.mark(first.name, partitioner, changes, guard, _MARK_TIMEOUT_S):
                return
            _log_stage(first.name, found, cause)
            config = first.config
        if found is KeyStage.CHECKED:
            self._scans.pop(first, None)
        elif found is not KeyStage.REFUSING and key_stage(config, count) is found:
            self._attempts[first] = _Attempt(config, extents, pause_until)

    async def _next_stage(
        self, scan: KeyScan, partitions: Sequence[Stream], stage: KeyStage | None
    ) -> tuple[KeyStage, MisplacedRecord | None]:
        """Return the stage that the keys allow, and the record that splits the topic."""
        is_refusing = stage in (KeyStage.REFUSING, KeyStage.SETTLED)
        if await scan.find_misplaced(self._reads, partitions) is None:
            return KeyStage.CHECKED if is_refusing else KeyStage.REFUSING, None
        if stage is not KeyStage.SETTLED and (
            cause := await scan.find_split(self._reads, partitions)
        ):
            return KeyStage.SPLIT, cause
        return KeyStage.SETTLED if is_refusing else KeyStage.REFUSING, None

    def _holding_transactions(self, partitions: Sequence[Stream]) -> _Transactions:
        """Return the open Kafka transactions that hold batches for the topic."""
        names, table = {each.name for each in partitions}, self._machine.open_transactions
        return {
            producer: transaction
            for producer, transaction in table.by_producer.items()
            if not names.isdisjoint([*transaction.staged, *(a.stream for a in transaction.appends)])
        }

    async def _wait_for_an_end(self, holding: _Transactions) -> _Transactions:
        """Wait until any of the transactions has ended, and return those that are still open."""
        while True:
            current = self._machine.open_transactions.by_producer
            left = {key: each for key, each in holding.items() if current.get(key) is each}
            if len(left) < len(holding):
                return left
            await asyncio.sleep(_TRANSACTION_POLL_S)

    async def mark(
        self,
        topic: str,
        partitioner: Partitioner,
        marks: StreamConfig,
        guard: SameSettings,
        timeout_s: float,
    ) -> bool:
        """Store marks and the partitioner; return False if the topic has changed meanwhile."""
        changes = {settings.PARTITIONER: partitioner, **marks}
        command = AlterStream(topic, changes, self._writes.wall_ms())
        return await self._writes.call(command, timeout_s, guard=guard) is not Verdict.RECHECK


def _log_stage(topic: str, stage: KeyStage, cause: MisplacedRecord | None) -> None:
    if cause is not None:
        facts = {
            "stream": partition_name(topic, cause.partition),
            "offset": cause.offset,
            "runbook": "docs/runbooks/split-topic.md",
        }
        logger.warning("a compacted topic has a key outside its partition", extra=facts)
    elif stage is KeyStage.CHECKED:
        logger.info("all keys of topic %s are in their partitions", topic)
