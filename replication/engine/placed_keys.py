"""The refusal of a key outside its partition, in a topic that `refuses_misplaced`.

Apply cannot check this, because it decodes no records. The leader does when it proposes a command,
whichever way that has reached it. The state then has every entry of earlier leaders, and the
command waits for any in flight that begins the refusals or adds partitions.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence, Sized
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import tee
from typing import Final, NamedTuple

from ...common.partitioners import Partitioner, hash_keys
from ...common.partitions import number_of, partition_name, public_name, topic_of
from ...common.rate_limit import rate_limited
from ...storage.batches.batch import BODY_BYTES_MAX
from ...storage.batches.codec import decompress
from ...storage.batches.record import decode_rows
from ...storage.errors import StorageError
from ...storage.filesystem import Buffer
from ...storage.wal.wal import Wal
from ..errors import InvalidRequest, MisplacedKey, Refused, Throttled
from ..model.partitions import partition_count
from ..runtime.runtime import Jobs, WorkerThread
from ..state.commands import AddPartitions, AlterStream, AppendBatch, Command, HoldBatch, Transact
from ..state.duplicates import FirstReceipt
from ..state.idempotency_keys import AppendRecord
from ..state.key_marks import KeyStage, key_stage, refuses_misplaced
from ..state.machine import StateMachine
from ..state.settings import FREE_KEYS, partitioner_of
from ..state.transactions import attribute_refusal
from .guards import LeadershipCheck, UnlessDuplicate, Verdict, appends_of
from .idempotency import outcome_of_retry
from .matching import INLINE_BYTES, Matcher, small_body

logger = logging.getLogger(__name__)

_PRODUCER_SETTINGS: Final[Mapping[Partitioner, str]] = {
    "murmur2": "in librdkafka, partitioner=murmur2_random",
    "crc32": "in librdkafka, partitioner=consistent_random",
    "fnv1a": "in librdkafka, partitioner=fnv1a_random",
}


class _Placement(NamedTuple):
    partitioner: Partitioner
    partitions: int


class _Misplaced(NamedTuple):
    """A batch's first misplaced value, or else its first misplaced tombstone."""

    record: int
    """Its position in the batch."""
    key_partition: int
    is_tombstone: bool


class KeyRule:
    """The state and the threads that the guards of one engine share."""

    def __init__(self, machine: StateMachine, wal: Wal, matcher: Matcher, jobs: Jobs) -> None:
        self.machine = machine
        self._wal = wal
        self._matcher = matcher
        self._jobs = jobs

    def concerns(self, commands: Sequence[Command]) -> bool:
        """Return whether the commands may need a guard, if no routing changes before them."""
        machine = self.machine
        if machine.applied_term != self._wal.term:
            return True  # an earlier leader's entry may begin the refusals
        streams = machine.streams
        for command in commands:
            for append in (command,) if type(command) is AppendBatch else appends_of(command):
                if append.stream in streams and streams[append.stream].refuses_misplaced:
                    return True
        return False

    def tightened_topic(self, command: Command) -> str | None:
        """Return the topic that the command can make refuse a key that it accepts now, if any."""
        if isinstance(command, AlterStream) and refuses_misplaced(command.changes):
            return command.name
        if isinstance(command, AddPartitions) and command.name in self.machine.streams:
            return command.name if self.machine.streams[command.name].refuses_misplaced else None
        return None

    def start_search(
        self, append: AppendBatch, placement: _Placement
    ) -> Future[_Misplaced | None] | None:
        """Look for a misplaced key, in a large batch on a thread; None if the loop is too busy."""
        if not self._matcher.spend(min(len(append.body), INLINE_BYTES)):
            return None
        found = Future[_Misplaced | None]()
        search = partial(_find_misplaced, number_of(append.stream), placement)
        with suppress(StorageError, ValueError):  # the thread reports a batch that is unreadable
            is_small = len(append.body) <= INLINE_BYTES
            if is_small and (body := small_body(append, INLINE_BYTES)) is not None:
                self._matcher.spend(max(0, len(body) - len(append.body)))
                found.set_result(search(body))
                return found
        self._jobs.run(
            WorkerThread.STREAMS,
            lambda: search(decompress(append.codec, append.body, BODY_BYTES_MAX)),
            partial(_copy_outcome, found),
        )
        return found


class PlacedKeys:
    """A guard that lets a command pass only if no topic refuses any of its keys.

    Otherwise the outcome is MisplacedKey, unless the check for a duplicate has one. Until it is
    decided, later appends to the command's streams stay behind it.
    """

    cleared = 0

    def __init__(self, command: Command, rule: KeyRule, changes: Sized) -> None:
        """Create the guard; `changes` has the unapplied commands that `may_change_routing`."""
        self.leadership: LeadershipCheck | None = None
        self._command = command
        self._rule = rule
        self._changes = changes
        self._searches: dict[tuple[int, _Placement], Future[_Misplaced | None]] = {}
        """The search of each batch, by its position in the command."""
        self._refusing: UnlessDuplicate | None = None
        """Set once a key is misplaced. That is final, because later appends then overtake."""

    def check(self, ahead: Iterator[tuple[int, Command]]) -> Verdict | FirstReceipt | Refused:
        """Check the keys against the state and `ahead`, the numbered commands in flight."""
        if self._refusing is None:
            if self._changes:
                ahead, searched = tee(ahead)
                if self._has_change_ahead(searched):
                    return Verdict.BEHIND
            if isinstance(outcome := self._check_batches(), Verdict):
                return outcome
            self._refusing = self._unless_duplicate(outcome)
        return self._refusing.check(ahead)

    def _check_batches(self) -> Verdict | Refused:
        if self._is_held_already():
            return Verdict.HOLDS  # apply acknowledges it, and stores nothing
        for at, append in enumerate(appends_of(self._command)):
            outcome = self._check_batch(at, append)
            if isinstance(outcome, Refused) and isinstance(self._command, Transact):
                return attribute_refusal(outcome, "appends", at)
            if outcome is not Verdict.HOLDS:
                return outcome
        return Verdict.HOLDS

    def _has_change_ahead(self, ahead: Iterator[tuple[int, Command]]) -> bool:
        topics = {topic_of(append.stream) for append in appends_of(self._command)}
        return any(self._rule.tightened_topic(command) in topics for _, command in ahead)

    def _is_held_already(self) -> bool:
        """Return whether the command repeats a batch of a Kafka transaction."""
        command, machine = self._command, self._rule.machine
        if not isinstance(command, HoldBatch) or command.append.stream not in machine.streams:
            return False
        stream, stamp = (
            machine.streams[command.append.stream],
            (*command.producer, command.sequence),
        )
        known = machine.producers.kafka_duplicate(stamp, stream.id, command.append.count)
        return isinstance(known, AppendRecord)

    def _check_batch(self, at: int, append: AppendBatch) -> Verdict | Refused:
        streams = self._rule.machine.streams
        stream = streams.get(append.stream)
        if stream is None or not stream.refuses_misplaced:
            return Verdict.HOLDS
        partitioner = partitioner_of(stream.config)
        assert partitioner is not None
        placement = _Placement(partitioner, partition_count(streams, topic_of(stream.name)))
        search = self._searches.get((at, placement)) or self._rule.start_search(append, placement)
        if search is None:
            return Verdict.BEHIND
        self._searches[at, placement] = search
        if not search.done():
            return Verdict.BEHIND
        if (error := search.exception()) is not None:
            return InvalidRequest(f"the records cannot be decoded: {error}", field="records")
        if (misplaced := search.result()) is None:
            return Verdict.HOLDS
        is_unsettled = key_stage(stream.config, placement.partitions) is KeyStage.REFUSING
        if misplaced.is_tombstone and is_unsettled:  # its key may yet be found to have a value here
            topic = topic_of(stream.name)
            return Throttled(f"the keys of topic {topic} are being checked: repeat the request")
        return _refusal(stream.name, partitioner, misplaced)

    def _unless_duplicate(self, refusal: Refused) -> UnlessDuplicate:
        command, machine = self._command, self._rule.machine

        def refuse() -> Refused:
            # MisplacedKey tells a producer that no attempt of its batch was stored.
            if isinstance(of_retry := outcome_of_retry(machine, command), Refused):
                return of_retry
            if isinstance(refusal, MisplacedKey) and self.leadership is not None:
                # librdkafka shows its users only an error's code.
                facts = rate_limited(stream=refusal.facts["stream"], reason=refusal.detail)
                logger.warning("a misplaced key was refused", extra=facts)
            return refusal

        # Nothing is proposed until the entries of earlier leaders are applied.
        return UnlessDuplicate(command, refuse, machine, knows_all=lambda: True)


def _find_misplaced(partition: int, placement: _Placement, body: Buffer) -> _Misplaced | None:
    rows = decode_rows(body)
    hashes = hash_keys([row[0] for row in rows], placement.partitioner)
    first = None
    for at, key_hash in enumerate(hashes):
        if (own := key_hash % placement.partitions) != partition and rows[at][0] is not None:
            if rows[at][1] is not None:
                return _Misplaced(at, own, is_tombstone=False)
            first = first or _Misplaced(at, own, is_tombstone=True)
    return first


def _copy_outcome[T](target: Future[T], done: Future[T]) -> None:
    if (error := done.exception()) is not None:
        target.set_exception(error)
    else:
        target.set_result(done.result())


def _refusal(stream: str, partitioner: Partitioner, misplaced: _Misplaced) -> MisplacedKey:
    topic, name = topic_of(stream), public_name(stream)
    own = partition_name(topic, misplaced.key_partition)
    return MisplacedKey(
        f"the key of record {misplaced.record} belongs to {own}, not {name}: {topic} is compacted"
        f" and routes keys by {partitioner}, so deleted values would return. Append by the topic's"
        f" name, or give the producer that hash ({_PRODUCER_SETTINGS[partitioner]}). If programs"
        f" place keys on purpose: cute stream alter {topic} --config partitioner={FREE_KEYS}",
        stream=name,
        key_partition=own,
        partitioner=partitioner,
    )
