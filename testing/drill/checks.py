"""Finds violated guarantees by comparing clients' responses with the nodes' final contents.

- *lost*, *moved*, *doubled*: an acknowledged record is missing, is at another offset, or occurs
  more than once.
- *refused but written*, *never sent*: a record exists that should not.
- *out of order*: an append precedes one that was already acknowledged when it began.
- *stale*: a linearizable read missed something that a client had seen before it began.
- *back in time*: a session saw less than it had seen or written before.
- *replicas unequal*: nodes serve different records.

All functions here are pure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter, itemgetter
from typing import TypeAlias

from ...replication.model.types import Receipt
from ..sim.engine.checks.history import History, Operation, Outcome
from .observations import Append, Observations, Read, ServedRecords, Violation

ByNode: TypeAlias = Mapping[str, ServedRecords]
"""The part of a stream that each node serves, by the node's name."""


def check_history(seen: Observations, contents: Mapping[str, ByNode], own: str) -> list[Violation]:
    """Return the violations found by comparing the clients' history with the streams' contents.

    Only the drill's clients write to the stream `own`, so any other record in it is a violation.
    """
    found: list[Violation] = []
    for stream, by_node in contents.items():
        found += _append_violations(stream, seen.appends[stream], next(iter(by_node.values())))
        found += _replica_differences(stream, by_node)
    found += _phantom_records(own, seen.appends[own], contents[own])
    for stream, reads in seen.reads.items():
        found += _read_violations(stream, seen.appends[stream], reads)
    return found


def _append_violations(
    stream: str, appends: Sequence[Append], served: ServedRecords
) -> list[Violation]:
    found: list[Violation] = []
    history = History()
    for number, each in enumerate(appends):
        if each.outcome is not Outcome.ACKED or each.first_offset >= served.start:
            history.operations.append(_operation(number, stream, each))
    history.check(
        lambda kind, text: found.append(Violation(kind, text)),
        {stream: dict(enumerate(_comparable_marks(appends, served), served.start))},
    )
    return found


def _comparable_marks(appends: Sequence[Append], served: ServedRecords) -> Sequence[bytes]:
    """Return the served marks, without the key for records that were reported by value alone."""
    by_value = {mark for each in appends if not each.is_key_known for mark in each.marks}
    if not by_value:
        return served.marks
    with_key = {mark for each in appends if each.is_key_known for mark in each.marks}
    return [
        value_mark if value_mark in by_value and mark not in with_key else mark
        for mark, value_mark in zip(served.marks, served.value_marks, strict=True)
    ]


def _operation(number: int, stream: str, each: Append) -> Operation:
    """Convert an append to the `Operation` that the simulator's history checker expects."""
    operation = Operation(number, stream, each.marks, b"", each.began)
    operation.outcome, operation.ended_at = each.outcome, each.ended
    if each.outcome is Outcome.ACKED:
        first, count = each.first_offset, len(each.marks)
        operation.receipt = Receipt(
            stream, first, first + count - 1, count, 0, 0, 0, duplicate=False, id=None
        )
    return operation


def _phantom_records(
    stream: str, appends: Sequence[Append], by_node: ByNode
) -> Iterator[Violation]:
    sent = {mark for each in appends for mark in each.marks}
    for node, served in by_node.items():
        for offset, mark in enumerate(served.marks, served.start):
            if mark not in sent:
                yield Violation("never sent", f"{node} has a record at {offset} in {stream}")


def _read_violations(
    stream: str, appends: Iterable[Append], reads: Iterable[Read]
) -> Iterator[Violation]:
    """Yield a violation for each read that missed records it should have seen.

    A read must see all that its session had seen; a linearizable read, all that any client had.
    """
    known = [(each.ended, each.end, each.session) for each in reads]
    for append in appends:
        if append.outcome is Outcome.ACKED:
            end = append.first_offset + len(append.marks)
            known.append((append.ended, end, append.session))
    known.sort(key=itemgetter(0), reverse=True)
    newest: dict[str | None, int] = defaultdict(int)
    for read in sorted(reads, key=attrgetter("began")):
        while known and known[-1][0] < read.began:
            _, end, session = known.pop()
            for who in {session, None}:
                newest[who] = max(newest[who], end)
        if read.end < newest[read.session]:
            text = f"a read of {stream} at {read.began:.6f} ended at {read.end}"
            kind = "stale" if read.session is None else "back in time"
            yield Violation(kind, f"{text}, known was {newest[read.session]}")


def _replica_differences(stream: str, by_node: ByNode) -> Iterator[Violation]:
    (first, right), *others = by_node.items()
    for node, served in others:
        if served != right:
            text = f"{first} and {node} serve different records of {stream}"
            yield Violation("replicas unequal", text)
