"""Conditional appends, which must be refused unless the cluster can prove their condition."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from cute_logger.client import (
    BeyondHighWatermark,
    ConditionFailed,
    Gap,
    InvalidRequest,
    NoMatch,
    OffsetTrimmed,
    OutcomeUnknown,
    SessionLost,
    TxAppend,
    Unchanged,
    UnknownIndex,
    UnknownStream,
)

from ..model import Difference, Partition, Row, require, short
from ..run import Run, operation
from .indexes import (
    NULL,
    TEXT,
    indexed_partition,
    items_of,
    matches,
    some_query,
    some_value,
    term_of,
)

REFUSALS = (ConditionFailed, OffsetTrimmed, BeyondHighWatermark, InvalidRequest)
REPLACED = (UnknownStream, UnknownIndex, SessionLost)
"""Additional errors that are valid for a condition derived from another stream or cluster."""
Conflict = Callable[[Row], bool | None]


def _some_offset(run: Run, partition: Partition) -> int:
    """Choose the offset after which a condition applies; it may lie beyond the stream's end."""
    last = partition.end - 1
    beyond = last + run.random.choice([1, 1_000])
    return run.random.choice([-1, last, run.random.randint(-1, last), max(-1, last - 4), beyond])


def _outcomes(run: Run, partition: Partition, after: int, conflicts: Conflict) -> set[bool]:
    """Return the allowed outcomes of a condition: True for accepted, False for refused.

    Both are allowed if the outcome depends on records that may have been removed, or on a match
    that the manual does not specify.
    """
    outcomes = _own_outcomes(partition, after, conflicts)
    if partition.config.get("partitioner") == "none" or outcomes == {False}:
        return outcomes
    place = partition.entries[after] if after >= partition.first else None
    is_exact = after < 0 or (place is not None and partition.is_certain(place))
    for other in (each for each in run.model.topic(partition.topic) if each is not partition):
        other.allow_removals()
        if other.may_start:
            outcomes.add(False)
        for entry in other.entries[other.first :]:
            if is_exact and place is not None and entry.write < place.write:
                continue
            verdict = conflicts(entry.row)
            is_later = after < 0 or (place is not None and entry.write > place.write)
            if verdict and is_later and other.is_certain(entry):
                return {False}
            if verdict is not False:
                outcomes.add(False)
    return outcomes


def _own_outcomes(partition: Partition, after: int, conflicts: Conflict) -> set[bool]:
    """Return the outcomes that the records of the condition's own partition allow."""
    partition.allow_removals()
    if not partition.start <= after + 1 <= partition.end:
        return {False}
    outcomes = {True} if after + 1 >= partition.may_start else {True, False}
    for entry in partition.entries[after + 1 :]:
        verdict = conflicts(entry.row)
        if verdict and not entry.may_be_compacted:
            return {False}
        # After any tombstone has expired, a condition on a key without a record is refused.
        has_expired = after >= 0 and entry.row.value is None and entry.may_be_compacted
        if verdict is not False or has_expired:
            outcomes.add(False)
    return outcomes


async def _attempt(
    run: Run,
    partition: Partition,
    outcomes: Callable[[], set[bool]],
    refusals: tuple = REFUSALS,
    **condition: Any,
) -> None:
    """Append under the condition, alone or in a transaction, and check the outcome."""
    run.note(short(condition))
    contents, other = run.some(partition), await run.partition()
    parts = [(partition, contents)]
    if other is not partition and run.random.random() < 0.3:
        parts.insert(0, (other, run.some(other)))
    appends = [
        TxAppend(each.name, [c.record() for c in some], **(condition if each is partition else {}))
        for each, some in parts
    ]
    try:
        if len(parts) > 1:
            receipts = (await run.log.transact(appends)).appends
        else:
            receipts = [await run.log.produce(partition.name, appends[0].records, **condition)]
    except (*refusals, OutcomeUnknown) as refusal:
        # A refusal after a lost response leaves the client unsure. The model is not: a retry of an
        # append that was written would have got its receipt.
        run.counts["conditions failed"] += 1
        is_unsure = isinstance(refusal, OutcomeUnknown) and run.model.is_recreated(partition)
        require(
            is_unsure or False in outcomes(), f"a condition that holds was refused: {refusal!r}"
        )
        return
    run.counts["conditions held"] += 1
    require(True in outcomes(), f"a condition that cannot be proved held: {short(condition)}")
    for (each, some), receipt in zip(parts, receipts, strict=True):
        run.model.acknowledge(each, some, receipt)


@operation(is_retried=True)
async def append_if_offset(run: Run) -> None:
    partition = await run.partition()
    offset = max(0, partition.end + run.random.choice([0, 0, -1, 1]))
    await _attempt(run, partition, lambda: {offset == partition.end}, if_offset=offset)


@operation(weight=3, is_retried=True)
async def append_if_unchanged(run: Run) -> None:
    partition = await run.partition()
    key, since = run.random.choice(run.contents.keys), _some_offset(run, partition)

    def outcomes() -> set[bool]:
        return _outcomes(run, partition, since, lambda row: row.key == key)

    await _attempt(run, partition, outcomes, only_if=Unchanged(key, since))


@operation(weight=4, is_retried=True)
async def append_if_no_match(run: Run) -> None:
    partition = await indexed_partition(run)
    after, name = _some_offset(run, partition), run.random.choice(sorted(partition.indexes))
    on = partition.indexes[name][0]
    value = some_value(run, partition, on)
    if on != "key" and value[0] != NULL and run.random.random() < 0.5:
        query, condition = [[(name, [value])]], NoMatch(name, term_of(value, on), after)
        if on.startswith("value:") and value[0] != TEXT and run.random.random() < 0.5:
            condition = NoMatch(name, json.dumps(condition.eq), after)  # it means the same
        elif on.startswith("value:") and value[0] == TEXT:
            query = [[(name, [value, (TEXT, condition.eq.encode())])]]  # also with its quotes
    else:
        query = some_query(run, partition)
        condition = NoMatch.any(*items_of(query, partition), after=after)

    def outcomes() -> set[bool]:
        return _outcomes(
            run, partition, after, lambda row: matches(run.model, partition, query, row)
        )

    await _attempt(run, partition, outcomes, only_if=condition)


@operation(weight=2)
async def decide_then_append(run: Run) -> None:
    """Run a query, then append under its condition or under that of a recent earlier query."""
    partition = await indexed_partition(run)
    query = some_query(run, partition)
    seen = await run.log.query(
        partition.name, *items_of(query, partition), consistency="linearizable"
    )
    removal = seen.condition._removal
    if removal is not None and removal.is_trim:
        with suppress(Gap):
            await run.log.produce(partition.name, "", key="k", only_if=seen.condition)
            raise Difference(f"a query that lacked trimmed records of {partition.name} was a guard")
        seen = replace(seen, condition=replace(seen.condition, _removal=None))
    decisions = run.notes.setdefault("decisions", [])
    decisions.append((run.cluster, partition, dict(partition.indexes), query, seen))
    cluster, read, indexes, query, seen = run.random.choice(decisions[-4:])
    partition = next((each for each in run.model.partitions if each.stored == read.stored), None)
    if partition is None:
        return
    if partition is not read or cluster is not run.cluster:
        # Give the stream the same indexes and length, so that only its identity differs.
        for name, (on, kind) in indexes.items():
            await run.log.create_index(partition.name, name, on, kind=kind, replace=True)
        partition.indexes.update(indexes)
        while partition.end < seen.high_watermark:
            await run.append(partition, run.some(partition))
        run.counts["conditions from a replaced stream"] += 1
        await _attempt(run, partition, lambda: {False}, REFUSALS + REPLACED, only_if=seen.condition)
    elif indexes.items() <= partition.indexes.items():

        def outcomes() -> set[bool]:
            after = seen.high_watermark - 1
            return _outcomes(run, read, after, lambda row: matches(run.model, read, query, row))

        await _attempt(run, partition, outcomes, only_if=seen.condition)
