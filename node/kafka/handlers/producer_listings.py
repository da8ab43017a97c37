"""DescribeProducers and ListTransactions, by which Flink finds the transactions it left open."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from cute_logger.replication.api.producer_listings import ListedTransaction
from cute_logger.replication.errors import ReplicationError
from cute_logger.replication.state.transaction_state import TransactionState

from ...requests.admission.time_slices import SLICE_US
from ...requests.problems import Problem
from ..calls import Call
from ..protocol.errors import COORDINATOR_LOAD_IN_PROGRESS, Refusal
from ..protocol.fields import Values
from .offsets import catch_up_error, for_each_partition

IDLE_PRODUCERS_MAX: Final = 20_000
"""Maximum number of producers without an open transaction in a response; partitions share it.

Flink sends all the ids back in one ListTransactions, which has to stay within `MEMBERS_MAX`.
"""
_CONFIRM_S: Final = 1.0
_LISTING_US: Final = 2 * SLICE_US
"""CPU time charged for a listing: enough that no two run in one iteration of the event loop."""
_STATE_NAMES: Final[Mapping[TransactionState, str]] = {
    TransactionState.NONE: "Empty",
    TransactionState.OPEN: "Ongoing",
    TransactionState.COMMITTED: "CompleteCommit",
    TransactionState.ABORTED: "CompleteAbort",
}
_KAFKA_STATES: Final = frozenset(
    {*_STATE_NAMES.values(), "PrepareCommit", "PrepareAbort", "PrepareEpochFence", "Dead"}
)
"""The states that a filter may name. A transaction ends in one step here, so some never occur."""


async def describe_producers(call: Call) -> Values:
    """List each partition's idempotent and transactional producers, on the leader."""
    refused = await catch_up_error(call)
    await _wait_for_time_slice(call)
    replica = call.broker.context.live_replica()
    open_ids_by_stream = replica.producer_listings.open_ids_by_stream()
    topics = call.fields["topics"] = _distinct_partitions(call.fields["topics"])
    partition_count = sum(len(topic["partitions"]) for topic in topics)

    async def describe(call: Call, name: str, partition: Values) -> Values:
        stream = replica.reads.find(name)
        open_ids = open_ids_by_stream.get(name, set())
        idle_max = max(1, IDLE_PRODUCERS_MAX // partition_count)
        producers = []
        for producer in replica.producer_listings.producers(stream, open_ids, idle_max):
            # Uncommitted records have no offsets, and will get none below the stream's end.
            offset = stream.next_offset if producer.producer_id in open_ids else -1
            producers.append(producer._asdict() | {"transaction_offset": offset})
        return {"producers": producers}

    return {"topics": await for_each_partition(call, "read", describe, refused)}


async def _wait_for_time_slice(call: Call) -> None:
    """Wait for this listing's turn.

    All subtasks of a Flink job ask at once, and one read barrier releases them together. Without
    turns, their listings would delay Raft's heartbeats beyond the election timeout.
    """
    await call.broker.context.time_slices.take(call.broker.listing_share, _LISTING_US)


def _distinct_partitions(topics: list[Values]) -> list[Values]:
    """Return the topics in the form that `for_each_partition` takes, with each partition once."""
    indexes: dict[str, set[int]] = {}
    for topic in topics:
        indexes.setdefault(topic["name"], set()).update(topic["partitions"])
    return [
        {"name": name, "partitions": [{"index": index} for index in sorted(distinct)]}
        for name, distinct in indexes.items()
    ]


async def list_transactions(call: Call) -> Values:
    """List the transactional ids that the caller may read; only the leader lists any.

    Clients join the lists of all nodes. So a follower responds only once it has confirmed that
    there is a leader: during an election, they would conclude that no transaction is open.
    """
    broker = call.broker
    transactions: list[ListedTransaction] = []
    try:
        replica = broker.context.live_replica()
        index = await replica.reads.confirm_leader(timeout_s=_CONFIRM_S)
        if broker.is_leading:
            await replica.reads.wait_applied(index, timeout_s=_CONFIRM_S)
            await _wait_for_time_slice(call)
            transactions = replica.producer_listings.transactions()
        transactions = await _filter_transactions(call, transactions)
    except Problem, ReplicationError:
        return {"error": COORDINATOR_LOAD_IN_PROGRESS}  # Java's client retries at no other error
    except Refusal as refusal:
        return {"error": refusal.number}
    return {
        "unknown_states": sorted(set(call.fields["states"]) - _KAFKA_STATES),
        "transactions": [
            {
                "transactional_id": transaction.name,
                "producer_id": transaction.producer_id,
                "state": _STATE_NAMES[transaction.state],
            }
            for transaction in transactions
        ],
    }


async def _filter_transactions(
    call: Call, transactions: list[ListedTransaction]
) -> list[ListedTransaction]:
    """Return those that the caller may read and that pass all filters. Raises Refusal."""
    states = set(call.fields["states"])
    producer_ids = set(call.fields["producer_ids"])
    duration_ms = call.fields["duration_ms"]
    selected = {
        transaction.name: transaction
        for transaction in transactions
        if (not states or _STATE_NAMES[transaction.state] in states)
        and (not producer_ids or transaction.producer_id in producer_ids)
        and (duration_ms < 0 or transaction.open_ms > duration_ms)
        and call.caller.may("read", group=transaction.name)
    }
    names = list(selected)
    if pattern := call.fields["pattern"]:
        names = await call.broker.patterns.match(pattern, names)
    return [selected[name] for name in sorted(names)]
