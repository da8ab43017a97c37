"""Refusal of delayed requests that may belong to a producer's earlier transaction.

Kafka requests identify the producer and its epoch, but not the transaction. A client whose request
times out abandons the connection and retries on a new one, so the first copy can arrive during its
next transaction. A connection delivers in order, so a late request is always on an abandoned one.

A producer may use one connection for each `Channel`. A request is refused if its connection

- is older than another that the producer has used for the same channel;
- was open during an abort, which may have left a request unanswered, and is not known to be in use;
- was open while another node may have led, where this node did not see the producer move on.

The refusal is retriable, changes no transaction, and closes the connection. A client that does
still use the connection therefore retries on a new one, which is accepted.

A node that does not lead cannot record in a transaction that it refused a batch. If it then becomes
the leader, it refuses that connection's later batches until the first is retried: after an abort
the state machine accepts a gap in the sequence, so they would overtake it. The retry also proves
that the client read the refusal, so that the connection was still in use then.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from ...replication.model.kafka_ids import is_later
from ..requests.context import Context
from .protocol.errors import NOT_LEADER, Refusal
from .transactions import PRODUCERS_MAX, Holder

_UNRECORDED_MAX: Final = 10_000
"""Number of partitions with an unrecorded refusal beyond which a connection is closed."""


class OutOfOrderBatch(Refusal):
    """The refusal of a batch whose predecessor has to be retried first."""


class UnrecordedBatch(NamedTuple):
    """The refusal of a batch that is missing from its transaction."""

    sequence: int
    """First sequence of the newest such batch."""
    term: int | None
    """The term in which this node led then, if it did."""
    last_index: int
    """Raft index at which this node's log ended then."""


class Channel(Enum):
    """A class of transactional requests that a client sends over one connection."""

    COORDINATOR = "AddPartitionsToTxn, AddOffsetsToTxn, EndTxn"
    RECORDS = "Produce"
    OFFSETS = "TxnOffsetCommit"


@dataclass(slots=True)
class ConnectionAge:
    """The age of a Kafka connection, used to detect delayed requests."""

    number: int
    """Sequence number of the connection on this node, in order of opening."""
    term: int | None
    """Latest term up to which this node is known to have been the only leader.

    Counted from when the connection was opened; None if this node was not the leader then.
    """
    is_refused: bool = False
    """Whether the connection is to be closed once its responses are sent."""
    unrecorded: dict[int, UnrecordedBatch] = field(default_factory=dict)
    """Refusals that no transaction has recorded, by the hash of producer and stream name."""


class _Producer:
    """The connections of one transactional producer, identified by `ConnectionAge.number`."""

    __slots__ = ("awaits_offsets", "current", "floors", "registered_in")

    def __init__(self, floor: int) -> None:
        self.current: dict[Channel, int] = {}
        """The connection in use for each channel."""
        self.floors = dict.fromkeys(Channel, floor)
        """For each channel, the number up to which connections are refused unless in use."""
        self.registered_in: int | None = None
        """The term in which this node gave the producer its epoch, if it did."""
        self.awaits_offsets = False
        """Whether a TxnOffsetCommit may be in flight."""

    def accepts(self, channel: Channel, number: int) -> bool:
        # The coordinator's connection is in use, and has delivered all that was sent before an end.
        in_use = self.current.get(channel), self.current.get(Channel.COORDINATOR)
        return number in in_use or number > self.floors[channel]

    def use(self, channel: Channel, number: int) -> None:
        previous = self.current.get(channel)
        if channel is Channel.COORDINATOR and previous not in (None, number):
            # Some clients share one connection between channels: it is abandoned for all of them.
            for each in [each for each, used in self.current.items() if used == previous]:
                del self.current[each]
        self.current[channel] = number
        self.floors[channel] = max(self.floors[channel], number)


class LateRequestTracker:
    """A tracker of transactional producers' connections, which detects delayed requests."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._opened = 0
        """Number of the newest connection."""
        self._producers: OrderedDict[Holder, _Producer] = OrderedDict()
        """Up to PRODUCERS_MAX producers, the least recently active first."""
        self._forgotten = 0
        """The highest `floors` value of any evicted producer; the initial floor of new entries."""

    def open(self) -> ConnectionAge:
        """Assign the next sequence number to a new connection, and return its `ConnectionAge`."""
        self._opened += 1
        return ConnectionAge(self._opened, self._leader_term())

    def record_registration(self, holder: Holder) -> None:
        """Record that this node gave the producer a new epoch, which has no earlier requests."""
        self._producer(holder).registered_in = self._leader_term()

    def expect_offsets(self, holder: Holder, *, is_due: bool) -> None:
        """Record whether a TxnOffsetCommit is outstanding after the producer's AddOffsetsToTxn."""
        self._producer(holder).awaits_offsets = is_due

    def record_abort(self, holder: Holder, *, keeps_epoch: bool) -> None:
        """On an abort, invalidate connections that may still carry the transaction's writes."""
        producer = self._producer(holder)
        if keeps_epoch:  # for librdkafka, each such close would increase its reconnect backoff
            producer.current.pop(Channel.RECORDS, None)
        producer.floors[Channel.RECORDS] = producer.floors[Channel.OFFSETS] = self._opened
        if producer.awaits_offsets:
            producer.awaits_offsets = False
            producer.current.pop(Channel.OFFSETS, None)

    def track_unrecorded_refusal(
        self, holder: Holder, batch: tuple[str, int], origin: ConnectionAge
    ) -> None:
        """Remember a refusal that could not be recorded; `batch` is the stream and sequence."""
        replica, (stream, sequence) = self._context.replica, batch
        if len(origin.unrecorded) >= _UNRECORDED_MAX:
            origin.is_refused = True
            return
        last_index = 0 if replica is None else replica.status.last_index
        refused = UnrecordedBatch(sequence, self._leader_term(), last_index)
        origin.unrecorded[hash((holder, stream))] = refused

    def check_order(self, holder: Holder, batch: tuple[str, int], origin: ConnectionAge) -> None:
        """Raise OutOfOrderBatch if the batch follows one refused before this leadership."""
        if not origin.unrecorded or (term := self._leader_term()) is None:
            return
        key, sequence = hash((holder, batch[0])), batch[1]
        refused = origin.unrecorded.pop(key, None)
        if refused is None or refused.term == term:  # then the transaction manager knows it
            return
        if is_later(sequence, refused.sequence):
            origin.unrecorded[key] = refused._replace(sequence=sequence)
            raise OutOfOrderBatch(NOT_LEADER, "an earlier batch must be retried first")
        if not self._context.live_replica().producers.has_aborted(holder[0], refused.last_index):
            origin.term = term

    def check(self, holder: Holder, channel: Channel, origin: ConnectionAge) -> None:
        """Record the request's connection as in use. Raises Refusal if the request may be stale."""
        term = self._leader_term()
        if term is None:
            return  # a follower refuses the request anyway
        if origin.term == term - 1:
            origin.term = term  # re-elected, with no other leader in between
        producer = self._producer(holder)
        saw_all = term in (origin.term, producer.registered_in)
        if not (saw_all and producer.accepts(channel, origin.number)):
            origin.is_refused = True
            detail = "the request may belong to an earlier transaction: retry on a new connection"
            raise Refusal(NOT_LEADER, detail)
        producer.use(channel, origin.number)

    def _producer(self, holder: Holder) -> _Producer:
        if holder in self._producers:
            self._producers.move_to_end(holder)
        else:
            self._producers[holder] = _Producer(self._forgotten)
            if len(self._producers) > PRODUCERS_MAX:
                _, evicted = self._producers.popitem(last=False)
                self._forgotten = max(self._forgotten, *evicted.floors.values())
        return self._producers[holder]

    def _leader_term(self) -> int | None:
        replica = self._context.replica
        return replica.status.term if replica is not None and replica.status.is_leader else None
