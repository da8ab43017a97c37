"""The records of one `send_many` call, from validation to outcome.

A `Bulk` holds all the records, and is split into one `BulkPart` per batch. Its future is done when
all records have been put into batches and each part has an outcome, in any order.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, repeat
from typing import Any, TypeAlias, cast

from msgspec import UNSET, UnsetType

from ..blocking.sent_future import SentFuture
from ..errors import CuteError, MixedOutcome, Refused
from ..protocol.batches import BARE_ROW_BYTES, RecordRow, row_size, to_row
from ..record import Data, Record, build_records, check_one_source
from ..values.json_values import is_pydantic, to_json
from .stored_failures import set_earlier_failure
from .unchecked_failures import AnyFuture

Outcome: TypeAlias = range | CuteError
"""The result of sending a group of records: their offsets, or the error."""


class BulkPart:
    """The records of one `send_many` call that are sent in the same batch."""

    __slots__ = ("_bulk", "count", "outcome")

    def __init__(self, bulk: Bulk, count: int) -> None:
        self._bulk = bulk
        self.count = count
        self.outcome: Outcome | list[int | CuteError] | None = None
        """In a topic, a list of each record's offset or failure."""

    def succeed(self, first_offset: int) -> int:
        """Mark the part as written from `first_offset` on; return the offset after it."""
        end = first_offset + self.count
        self._resolve(range(first_offset, end))
        return end

    def fail(self, failure: CuteError) -> None:
        self._resolve(failure)

    def outcomes(self) -> Iterable[tuple[AnyFuture, int]]:
        """Return the future of the `send_many` call, with this part's number of records."""
        return [(self._bulk.future, self.count)]

    def resolve_each(self, results: list[int | CuteError]) -> Iterable[AnyFuture]:
        """Take each record's offset or failure; return the future of each record."""
        self._resolve(results)
        return repeat(self._bulk.future, self.count)

    def runs(self) -> Iterator[tuple[int, Outcome]]:
        """Yield the number and the outcome of each run of consecutive offsets or one failure."""
        assert self.outcome is not None
        if not isinstance(self.outcome, list):
            yield self.count, self.outcome
            return
        first, count = self.outcome[0], 0
        for result in [*self.outcome, None]:
            if result != (first + count if isinstance(first, int) else first):
                yield count, range(first, first + count) if isinstance(first, int) else first
                if result is None:
                    return
                first, count = result, 0
            count += 1

    @property
    def is_written(self) -> bool:
        if isinstance(self.outcome, list):
            return set(map(type, self.outcome)) == {int}
        return isinstance(self.outcome, range)

    def _resolve(self, outcome: Outcome | list[int | CuteError]) -> None:
        self.outcome = outcome
        self._bulk.finish_part()


class Bulk:
    __slots__ = ("_ends", "_parts", "_rows", "_settled_count", "_taken", "future", "row_bytes_max")

    def __init__(
        self,
        values: Sequence[Record | Data],
        future: asyncio.Future[list[int]] | SentFuture[list[int]],
    ) -> None:
        """Check all `values`. Raises TypeError or ValueError for one that cannot be sent."""
        self._rows, sizes = _rows_and_sizes(values)
        self._ends = [0, *accumulate(sizes)]
        self._taken = 0
        self._parts: list[BulkPart] = []
        self._settled_count = 0
        self.future = future
        """The future of the offsets of all values, in their order."""
        self.row_bytes_max = max(sizes, default=0)
        if not self._rows:
            self.future.set_result([])

    @property
    def next_size(self) -> int:
        """Size in bytes of the next record to put into a batch; 0 if none is left."""
        if self._taken == len(self._ends) - 1:
            return 0
        return self._ends[self._taken + 1] - self._ends[self._taken]

    def take_part(
        self, records_max: int, bytes_max: int
    ) -> tuple[Sequence[RecordRow | bytes], int, BulkPart]:
        """Take the next records for a batch: as many as fit the limits, but at least one.

        Return their rows, their total size in bytes, and the `BulkPart` that tracks their outcome.
        """
        start, before = self._taken, self._ends[self._taken]
        last = min(start + records_max, len(self._rows))
        end = bisect_right(self._ends, before + bytes_max, start + 2, last + 1) - 1
        self._taken = end
        part = BulkPart(self, end - start)
        self._parts.append(part)
        return self._rows[start:end], self._ends[end] - before, part

    def fail_remaining(self, refusal: Refused) -> None:
        """Fail the records that have not been put into a batch yet."""
        _, _, part = self.take_part(len(self._rows), self._ends[-1])
        part.fail(refusal)

    def release_records(self) -> None:
        """Forget the records, when no more are taken: the batches have their own references."""
        self._rows = ()
        if self.next_size:  # the call was interrupted, so no part will be the last
            self._parts = []
            self.future.cancel()  # nobody has it, and `UncheckedFailures` keeps pending ones

    def finish_part(self) -> None:
        """Count one part as finished, and resolve the future after the last one."""
        self._settled_count += 1
        if self._settled_count == len(self._parts) and not self.next_size:
            # Parts refer to the bulk: dropping them spares the garbage collector a cycle.
            parts, self._parts = self._parts, []
            if not self.future.done():
                self._resolve_future(parts)

    def _resolve_future(self, parts: list[BulkPart]) -> None:
        if all(part.is_written for part in parts):
            offsets = cast("list[Sequence[int]]", [part.outcome for part in parts])
            self.future.set_result([*chain.from_iterable(offsets)])
            return
        runs = [run for part in parts for run in part.runs()]
        failures = [outcome for _, outcome in runs if isinstance(outcome, CuteError)]
        kinds = {isinstance(failure, Refused) for failure in failures}
        if len(failures) == len(runs) and len(kinds) == 1:
            set_earlier_failure(self.future, failures[0])
        else:
            self.future.set_exception(MixedOutcome(runs))


def listed_values(
    values: Iterable[Record | Data] | UnsetType, json: Iterable[object] | UnsetType
) -> Sequence[Record | Data]:
    """Return `values` as a list, or else the items of `json`, encoded."""
    check_one_source("values", values, json)
    if json is UNSET:
        return [*_checked_iterable("values", values)]
    return [*map(to_json, _checked_iterable("json", json))]


def _checked_iterable(name: str, values: object) -> Any:
    """Return `values` if it is a collection of values; raise TypeError for a single value, even an
    iterable one.

    A str would yield its characters, a dict its keys, and a data frame the names of its columns.
    """
    kind: Any = type(values)
    is_frame = hasattr(kind, "columns") and not callable(kind.columns)
    has_iter = hasattr(kind, "__iter__") and not is_pydantic(kind)
    if (
        isinstance(values, Data | Mapping)
        or is_frame
        or not (has_iter or hasattr(kind, "__getitem__"))
    ):
        raise TypeError(f"{name}: expected an iterable of values, got {kind.__name__}")
    return values


def _rows_and_sizes(
    items: Sequence[Record | Data],
) -> tuple[Sequence[RecordRow | bytes], list[int]]:
    if set(map(type, items)) == {bytes}:
        bare: list[bytes] = items  # type: ignore[assignment]  # checked in the line above
        sizes = [len(value) + BARE_ROW_BYTES for value in bare]
        return bare, sizes
    rows = [to_row(record) for record in build_records(items)] if items else []
    return rows, [row_size(row) for row in rows]
