"""The current use of every limit of the replicated state (`replication/model/limits.py`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from .. import levels
from ..model.limits import LIMITS, NEAR, LimitUse, Owner
from ..model.partitions import split_partition
from ..state.machine import StateMachine

_RECENT_MS: Final = 600_000


class Usage(NamedTuple):
    used: int
    owner: Owner = MappingProxyType({})
    most: int | None = None
    """The limit that applies to this stream, if it overrides the default in `LIMITS`."""


def limit_usage(machine: StateMachine) -> Iterator[LimitUse]:
    """Yield the use of every limit. The cost is linear in streams and producers only."""
    for name, limit in LIMITS.items():
        use = _USES[name](machine)
        if use is None:
            continue
        most = use.most or limit.maximum_at(machine.feature_level)
        detail = ""
        if use.used >= NEAR * most:
            things = limit.things.format_map(use.owner)
            if use.used > most:
                detail = f"{use.used:,} {things}, above the limit of {most:,}: {limit.remedy}"
            else:
                detail = f"{use.used:,} of {most:,} {things}: {limit.remedy}"
        yield LimitUse(name, use.used, most, dict(use.owner), detail)


def _recent_count(count: int, oldest_at: int, machine: StateMachine) -> int:
    """Estimate how many of `count` arrived in the last ten minutes, assuming an even rate."""
    return count * _RECENT_MS // max(_RECENT_MS, machine.log_time - oldest_at)


def _positions_use(machine: StateMachine) -> Usage | None:
    count, stream = machine.groups.position_table.fullest_stream()
    return (
        Usage(count, {"stream": stream}) if machine.feature_level >= levels.HIGHER_LIMITS else None
    )


def _kafka_transaction_use(machine: StateMachine) -> Usage:
    opened = machine.open_transactions.by_producer.values()
    sizes = ((each.size + each.staged_bytes, each.producer_id) for each in opened)
    size, producer_id = max(sizes, default=(0, 0))
    return Usage(size, {"producer": str(producer_id)})


def _open_jobs_use(machine: StateMachine) -> Usage:
    count, (group, stream) = machine.groups.jobs.fullest_queue()
    return Usage(count, {"group": group, "stream": stream})


def _partitions_use(machine: StateMachine) -> Usage:
    last = max(
        (split_partition(name)[::-1] for name in machine.streams if "@" in name), default=None
    )
    return Usage(0) if last is None else Usage(last[0] + 1, {"stream": last[1]})


def _indexes_use(machine: StateMachine) -> Usage:
    counts = ((len(each.indexes), name) for name, each in machine.streams.items())
    count, stream = max(counts, default=(0, ""))
    return Usage(count, {"stream": stream})


def _idempotency_keys_use(machine: StateMachine) -> Usage:
    fullest, highest = Usage(0), -1.0
    for name, stream in machine.streams.items():
        keys = stream.keys
        most = keys.entries_max or 1
        if keys.count and keys.count / most > highest:
            used = _recent_count(keys.count, keys.oldest_at, machine)
            if used / most > highest:
                fullest, highest = Usage(used, {"stream": name}, keys.entries_max), used / most
    return fullest


def _producers_use(machine: StateMachine) -> Usage:
    counts = (
        _recent_count(len(part), next(iter(part.values())).last_seen, machine)
        for part in machine.producers.bounded_parts()
        if part
    )
    return Usage(max(counts, default=0))


def _producer_names_use(machine: StateMachine) -> Usage | None:
    fences = machine.producers.fences
    used = _recent_count(len(fences), fences.oldest_at, machine)
    return Usage(used) if machine.feature_level >= levels.PRODUCER_FENCES else None


def _producer_streams_use(machine: StateMachine) -> Usage:
    count, producer_id = machine.producers.most_streams()
    return Usage(count, {"producer": str(producer_id)})


def _producer_streams_in_all(machine: StateMachine) -> Usage | None:
    used = _recent_count(machine.producers.pair_count, machine.producers.oldest_at, machine)
    return Usage(used) if machine.feature_level >= levels.HIGHER_LIMITS else None


def _transactions_use(machine: StateMachine) -> Usage:
    tables = machine.transaction_tables
    return Usage(max(_recent_count(each.weight, each.oldest_at, machine) for each in tables))


_USES: Final[Mapping[str, Callable[[StateMachine], Usage | None]]] = {
    "streams": lambda machine: Usage(len(machine.streams)),
    "positions": _positions_use,
    "positions_in_all": lambda machine: Usage(machine.groups.position_table.count),
    "kafka_groups": lambda machine: Usage(machine.group_metadata.active_count),
    "kafka_members": lambda machine: Usage(machine.group_metadata.size),
    "kafka_transaction": _kafka_transaction_use,
    "kafka_transactions": lambda machine: Usage(machine.open_transactions.size),
    "kafka_sides": lambda machine: Usage(len(machine.staging_streams)),
    "open_jobs": _open_jobs_use,
    "open_jobs_in_all": lambda machine: Usage(machine.groups.jobs.open_count),
    "tokens": lambda machine: Usage(len(machine.tokens)),
    "partitions": _partitions_use,
    "indexes": _indexes_use,
    "idempotency_keys": _idempotency_keys_use,
    "transactions": _transactions_use,
    "producers": _producers_use,
    "producer_names": _producer_names_use,
    "producer_streams": _producer_streams_use,
    "producer_streams_in_all": _producer_streams_in_all,
}
"""Functions that measure each limit in `LIMITS`; they return None if the limit does not apply."""
