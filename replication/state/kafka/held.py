"""Open transactions of Kafka producers, whose writes (*parts*) are held until the commit.

The first part opens a transaction, and so does an empty `HoldOffsets`. The commit is a `Transact`
of all parts, so no reader sees a partial transaction, and an aborted one leaves nothing in a
stream.

A transaction keeps up to `MEMORY_BYTES` here, or less while many are open. Beyond that, the batches
of its largest partitions spill to staging streams (`machine.py`), as do all later batches of those
partitions.

A transaction that is open (`producers.py`) and has no row here is *lost*: it timed out, could not
be committed, used a stream that was deleted, or a leader held it in memory below feature level 6.
Its producer must abort it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TypeAlias

from msgspec.structs import replace

from ...errors import (
    LimitReached,
    OutOfOrderSequence,
    ProducerExpired,
    Refused,
    Throttled,
    TransactionEnded,
    unknown_stream,
)
from ...levels import NEWEST_LEVEL
from ...model.kafka_ids import is_later
from ...model.limits import LIMITS, refusal
from ..commands import (
    AppendBatch,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    Part,
    RefuseParts,
    Transact,
)
from ..dedupe import Appended
from ..producers import ProducerTable, TransactionState
from ..stream import Stream
from .parts import PART_BYTES, Aside, Commit, Held, joined, overtakes, size_of
from .rosters import RosterTable

MEMORY_BYTES = 4 << 20
"""Size of a transaction beyond which batches spill to staging streams."""
BATCHES_SHARE = 0.75
"""Share of all transactions' memory beyond which batches spill; offsets cannot spill."""
HELD_BYTES_MAX = 8 << 20
"""Maximum size of a transaction in memory, where its offsets must stay."""
SIDE_RECORDS_MAX = 2**31
"""Maximum number of records in a staging stream; a batch counts them in 32 bits."""
REFUSED_MAX = 1_000
"""Maximum number of refused parts that a transaction may retry; with more it fails."""
TIMEOUT_MS = 60_000
"""Transaction timeout of a producer that registered below feature level 6."""


WriteAside: TypeAlias = Callable[[int | None, AppendBatch, int, int], int]
"""Appends to the given staging stream, or a new one, at a Raft index and term; returns its id."""


class HeldTable:
    """The uncommitted writes and offsets of all open Kafka transactions, by producer id.

    A producer has at most one open transaction, and `size` is the sum of their sizes in memory.
    Nothing held here is visible to readers. A transaction with a refused part cannot commit until
    that part is sent again.
    """

    def __init__(
        self,
        streams: Mapping[str, Stream],
        producers: ProducerTable,
        rosters: RosterTable,
        write_aside: WriteAside,
        on_sides_dropped: Callable[[], None],
    ) -> None:
        self._streams = streams
        self._producers = producers
        self._rosters = rosters
        self._write_aside = write_aside
        self._on_sides_dropped = on_sides_dropped
        self.by_producer: dict[int, Held] = {}
        self.size = 0
        """Bytes of all open transactions in memory."""
        self.due_at = math.inf
        """Log time before which no transaction times out."""

    # ---- queries

    def is_lost(self, holder: tuple[int, int]) -> bool:
        is_open = self._producers.transaction(holder) is TransactionState.OPEN
        return is_open and holder[0] not in self.by_producer

    def appends_of(self, producer_id: int) -> list[AppendBatch]:
        held = self.by_producer.get(producer_id)
        return held.appends if held is not None else []

    def asides_of(self, producer_id: int) -> Mapping[str, Aside]:
        held = self.by_producer.get(producer_id)
        return held.asides if held is not None else {}

    def side_ids(self) -> set[int]:
        return {each.side for held in self.by_producer.values() for each in held.asides.values()}

    def goes_aside(self, producer_id: int, append: AppendBatch) -> bool:
        """Return whether the batch would be written to a staging stream, and so take no memory."""
        held = self.by_producer.get(producer_id)
        if held is not None and append.stream in held.asides:
            return True
        return self._is_crowded(held, size_of(append))

    def _is_crowded(self, held: Held | None, more: int = 0) -> bool:
        # Waiting for memory instead could deadlock: no transaction commits without its batch.
        is_shared_out = self.size + more > BATCHES_SHARE * LIMITS["kafka_transactions"].most
        return is_shared_out or (held.size if held else 0) + more > MEMORY_BYTES

    def offsets(self) -> set[tuple[str, str]]:
        """Return the (group, stream) pairs in which an open transaction will commit an offset."""
        return {(c.group, c.stream) for held in self.by_producer.values() for c in held.commits}

    def _refusal_of_room(self, size: int) -> Refused | None:
        """Refuse `size` more bytes if they do not fit in memory until other transactions end."""
        if self.size + size > LIMITS["kafka_transactions"].most:
            return refusal("kafka_transactions", NEWEST_LEVEL, {}, Throttled)
        return None

    # ---- parts

    def hold_batch(self, command: HoldBatch, index: int, term: int, now: int) -> Refused | None:
        """Hold a batch, unless it is a duplicate. `now` is the log time."""
        holder, append = command.producer, command.append
        stream = self._streams.get(append.stream)
        if (refused := self._refusal_of_part(holder)) is not None:
            return refused
        if stream is None:
            return unknown_stream(append.stream)
        producer, stamp = self._producers[holder[0]], (*holder, command.sequence)
        if not producer.timeout_ms:  # its sequences so far were in a leader's memory
            producer.gaps_before = max(producer.gaps_before, 1)
        repeat = self._producers.kafka_repeat(stamp, stream.id, append.count)
        if isinstance(repeat, Refused):
            return repeat
        if repeat is not None and repeat.index <= producer.gaps_before:
            return OutOfOrderSequence(f"sequence {command.sequence} was aborted")
        if repeat is None:
            known = self.by_producer.get(holder[0])
            if known and overtakes(known.refused, append.stream, command.sequence):
                return OutOfOrderSequence("a batch before it has to come again")
            refused = stream.refusal_of(append, stream.next_offset)
            refused = refused or self._keep(holder, append, index, term, now)
            if refused is not None:
                return refused
            sent = Appended(-1, append.count, 0, term, index, append.digest, now, holder[1])
            self._producers.remember(stamp, stream.id, sent, now)
        self._redeem(holder[0], {(append.stream, command.sequence)})
        return None

    def _keep(
        self, holder: tuple[int, int], append: AppendBatch, index: int, term: int, now: int
    ) -> Refused | None:
        """Add a batch to its transaction, in memory or in a staging stream."""
        aside = self.asides_of(holder[0]).get(append.stream)
        if append.count + (aside.summary.count if aside else 0) > SIDE_RECORDS_MAX:
            return _too_large("records in one partition", SIDE_RECORDS_MAX)
        goes_aside = self.goes_aside(holder[0], append)
        held = self._take(holder, size_of(append), now, goes_aside=goes_aside)
        if isinstance(held, Refused):
            return held
        if aside is not None:
            self._put_aside(held, append, index, term)
            return None
        held.appends.append(append)
        while held.appends and self._is_crowded(held):
            sizes = Counter[str]()
            for each in held.appends:
                sizes[each.stream] += size_of(each)
            ((largest, _),) = sizes.most_common(1)
            for each in held.appends:
                if each.stream == largest:
                    self._put_aside(held, each, index, term)
            held.appends = [each for each in held.appends if each.stream != largest]
        return None

    def _put_aside(self, held: Held, append: AppendBatch, index: int, term: int) -> None:
        aside = held.asides.get(append.stream)
        side = self._write_aside(aside.side if aside else None, append, index, term)
        summary = joined(aside.summary, append) if aside else replace(append, body=b"")
        held.asides[append.stream] = Aside(side, summary)
        held.aside_bytes += size_of(append)
        held.size -= size_of(append)
        self.size -= size_of(append)

    def hold_offsets(self, command: HoldOffsets, now: int) -> Refused | None:
        """Hold all of the offsets or none.

        The committing member is validated now, and not again at the commit: a member that takes
        over its partitions meanwhile waits for the transaction to end (KIP-447).
        """
        refused, size = self._refusal_of_part(command.producer), 0
        for commit in command.commits:
            refused = refused or self._rosters.refusal_of(commit.group, commit.committer)
            size += PART_BYTES + len(commit.group) + len(commit.stream) + len(commit.metadata)
        held = refused or self._take(command.producer, size, now)
        if isinstance(held, Refused):
            return held
        held.commits += (replace(commit, committer=None) for commit in command.commits)
        self._redeem(held.producer_id, {(each.group, each.stream) for each in command.commits})
        return None

    def refuse(self, command: RefuseParts, now: int) -> None:
        """Make the transaction fail unless the parts are sent again; if final, unconditionally."""
        holder = command.producer
        state = self._producers.transaction(holder)
        if state is TransactionState.COMMITTED and all(
            self._was_held(holder[0], part) for part in command.parts
        ):
            return  # late duplicates from the committed transaction
        if state is TransactionState.OPEN:
            self._producers[holder[0]].has_parts = True
        if self._refusal_of_part(holder) is not None:
            return
        known = self.by_producer.get(holder[0])
        fresh = set(command.parts).difference(known.refused if known else ())  # retries are free
        size = sum(PART_BYTES + len(name) + len(str(place)) for name, place in fresh)
        held = self._take(holder, size, now, spare=1 << 20)
        if not (isinstance(held, Refused) or command.is_final):
            held.refused = list(dict.fromkeys((*held.refused, *command.parts)))
            if len(held.refused) <= REFUSED_MAX:
                return
        # It cannot commit, so free its parts. If the error does not fit in memory, it is lost.
        self._producers.mark(holder, TransactionState.OPEN, now)
        self.drop(holder[0])
        size = PART_BYTES + len(command.error[1])
        if self._refusal_of_room(size) is None:
            self.load(Held(holder[0], self._end_of(holder, now), size, failure=command.error))

    def _was_held(self, producer_id: int, part: Part) -> bool:
        """Return whether the part is a batch whose sequence has already been accepted."""
        stream, sequence = self._streams.get(part[0]), part[1]
        if stream is None or not isinstance(sequence, int):
            return False
        sent = self._producers[producer_id].streams.get(stream.id)
        return sent is not None and not is_later(sequence, sent[-1][0])

    def _refusal_of_part(self, holder: tuple[int, int]) -> Refused | None:
        state = self._producers.transaction(holder)
        if state is not TransactionState.OPEN:
            return state if isinstance(state, Refused) else None
        held = self.by_producer.get(holder[0])
        if held is None:
            return ProducerExpired("its transaction is lost: begin it again")
        if held.failure is not None:
            return TransactionEnded(held.failure[1], state=state.name, error=held.failure[0])
        return None

    def _take(
        self,
        holder: tuple[int, int],
        size: int,
        now: int,
        *,
        spare: int = 0,
        goes_aside: bool = False,
    ) -> Held | Refused:
        """Add `size` bytes to the transaction, opening it if necessary, and return it.

        `spare` is the number of bytes by which all transactions may exceed their limit. With
        `goes_aside` the caller spills batches next, so the memory limits do not apply.
        """
        is_open = self._producers.transaction(holder) is TransactionState.OPEN
        held = self.by_producer[holder[0]] if is_open else None
        in_memory, most = size + (held.size if held else 0), LIMITS["kafka_transaction"].most
        if in_memory + (held.aside_bytes if held else 0) > most:
            return _too_large("bytes", most)
        if not goes_aside:
            if in_memory > HELD_BYTES_MAX:
                return _too_large("bytes with its offsets in memory", HELD_BYTES_MAX)
            if (refused := self._refusal_of_room(size - spare)) is not None:
                return refused
        held = held or self._open(holder, now)
        if size:
            self._producers[holder[0]].has_parts = True
        held.size += size
        self.size += size
        return held

    def _open(self, holder: tuple[int, int], now: int) -> Held:
        self._producers.mark(holder, TransactionState.OPEN, now)
        self.load(Held(holder[0], self._end_of(holder, now)))
        return self.by_producer[holder[0]]

    def _end_of(self, holder: tuple[int, int], now: int) -> int:
        return now + (self._producers[holder[0]].timeout_ms or TIMEOUT_MS)

    def _redeem(self, producer_id: int, parts: set[Part]) -> None:
        """Note that these parts are held now, in case they were refused before."""
        held = self.by_producer.get(producer_id)
        if held is not None and held.refused:
            held.refused = [part for part in held.refused if part not in parts]

    # ---- commit and abort

    def end(self, command: EndTransaction, index: int, now: int) -> Commit | Refused | None:
        """End the transaction, and return the command that writes it, if any."""
        holder = command.producer
        state = self._producers.transaction(holder)
        if isinstance(state, Refused):
            return state
        if command.is_begun and state is not TransactionState.OPEN:
            self._open(holder, now)  # it has no parts
        elif command.commits and state is TransactionState.COMMITTED:
            return None  # a retry after a lost response
        held = self.drop(holder[0])
        self._producers[holder[0]].has_parts = False
        if not command.commits:
            # Some clients advance their sequence for batches that were refused or never sent.
            refused = self._producers.mark(holder, TransactionState.ABORTED, now)
            if refused is None:
                self._producers[holder[0]].gaps_before = index
            return refused
        # If it is empty and began under an earlier leader, its parts may never have been logged.
        if held is None or not (held.size or held.asides or command.is_begun):
            return TransactionEnded("its transaction is lost: begin it again", state=state.name)
        if held.failure is not None or held.refused:
            detail = "a part of it was refused, and did not come again"
            return TransactionEnded(detail, state=state.name)
        at = command.timestamp
        summaries = [each.summary for each in held.asides.values()]
        appends = [replace(each, timestamp=at) for each in (*held.appends, *summaries)]
        commits = [replace(each, timestamp=at) for each in held.commits]
        sides = {name: each.side for name, each in held.asides.items()}
        return Commit(Transact(appends, commits, None, b"", at, producer=holder), sides)

    def expire(self, now: int) -> None:
        """Drop the transactions that have timed out at log time `now`."""
        for held in [each for each in self.by_producer.values() if each.ends_at <= now]:
            self.drop(held.producer_id)
        self.due_at = min((each.ends_at for each in self.by_producer.values()), default=math.inf)

    def lose_without_stream(self) -> None:
        """Drop the transactions that use a deleted stream, whose sequences were deleted with it."""
        for held in list(self.by_producer.values()):
            named = {each.stream for each in held.appends} | {each.stream for each in held.commits}
            if not all(name in self._streams for name in (*named, *held.asides)):
                self.drop(held.producer_id)

    def lose_all(self) -> None:
        """Drop every open transaction, since this data may lack some of its parts."""
        for producer_id in list(self.by_producer):
            self.drop(producer_id)

    def drop(self, producer_id: int) -> Held | None:
        held = self.by_producer.pop(producer_id, None)
        self.size -= held.size if held is not None else 0
        if held is not None and held.asides:
            self._on_sides_dropped()
        return held

    # ---- the checkpoint

    def dump(self) -> list[Held]:
        return [
            replace(each, appends=[*each.appends], commits=[*each.commits], asides={**each.asides})
            for each in self.by_producer.values()
        ]

    def load(self, held: Held) -> None:
        self.drop(held.producer_id)
        self.by_producer[held.producer_id] = held
        self.size += held.size
        self.due_at = min(self.due_at, held.ends_at)


def _too_large(things: str, most: int) -> LimitReached:
    # Not a batch-too-large error: some clients would split the batch and send it again.
    detail = f"a transaction of more than {most} {things}"
    return LimitReached(detail, limit="kafka_transaction", limit_count=most)
