"""The outcomes of the records that `cute produce` has sent."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

import click

from ....client.aio.iterators import mark_retrieved
from ....client.errors import CuteError, MixedOutcome, OutcomeUnknown, UnknownStream
from ....common.partitions import is_bare
from ..shared.changes import print_note
from ..shared.output import print_json
from .produce_resume import ResumePoint


@dataclass(slots=True)
class Acknowledged:
    count: int = 0
    first_offset: int | None = None
    last_offset: int | None = None


@dataclass(slots=True)
class ProduceTotals:
    """Outcomes of the records, in the order they were sent."""

    stream: str
    partitions: dict[str, Acknowledged] = field(default_factory=dict)
    refused: int = 0
    unknown: int = 0
    not_sent: int = 0
    """Number of records that were read, and held back because an earlier one has failed."""
    failure: CuteError | None = None
    """The first failure; an unknown outcome takes precedence over a refusal."""
    point: ResumePoint | None = None
    """The point at which the run has stopped early, if it can be resumed there."""
    is_complete: bool = False
    """Whether a run that a signal has stopped has stored all records nonetheless."""
    _waiting: deque[tuple[str, int, asyncio.Future[list[int]]]] = field(default_factory=deque)

    @property
    def count(self) -> int:
        """Number of acknowledged records in all partitions."""
        return sum(acknowledged.count for acknowledged in self.partitions.values())

    def wait_for(self, partition: str, count: int, future: asyncio.Future[list[int]]) -> None:
        """Register the future of `count` sent records; `collect` tallies them once it is done."""
        future.add_done_callback(mark_retrieved)  # so that the producer's flush does not raise
        self._waiting.append((partition, count, future))

    def collect(self) -> None:
        """Tally the outcomes of completed futures in sending order, stopping at the first pending
        one.
        """
        while self._waiting and self._waiting[0][-1].done():
            partition, count, future = self._waiting.popleft()
            failure = future.exception()
            if failure is None:
                self.add(partition, future.result())
            elif isinstance(failure, MixedOutcome):
                for part_count, outcome in failure.parts:
                    self._add_part(partition, part_count, outcome)
            elif isinstance(failure, CuteError):
                self._add_part(partition, count, failure)
            else:
                raise failure

    def add(self, partition: str, offsets: Sequence[int]) -> None:
        acknowledged = self.partitions.setdefault(partition, Acknowledged(first_offset=offsets[0]))
        acknowledged.last_offset = offsets[-1]
        acknowledged.count += len(offsets)

    def _add_part(self, partition: str, count: int, outcome: range | CuteError) -> None:
        if isinstance(outcome, range):
            self.add(partition, outcome)
        else:
            self._add_failure(count, outcome)

    def _add_failure(self, count: int, failure: CuteError) -> None:
        is_unknown = isinstance(failure, OutcomeUnknown)
        self.unknown += count if is_unknown else 0
        self.refused += 0 if is_unknown else count
        if self.failure is None or (is_unknown and not isinstance(self.failure, OutcomeUnknown)):
            self.failure = failure

    def mark_unsent(self, count: int) -> None:
        """Correct the totals for records whose futures have only repeated an earlier failure."""
        count = min(count, self.refused)  # an interrupted call has registered no future
        self.refused -= count
        self.not_sent += count

    def forget_refusals(self) -> None:
        """Stop counting the records that were refused or held back, since they are sent again."""
        self.refused = self.not_sent = 0
        self.failure = None

    def stop_at(self, point: ResumePoint | None) -> None:
        """Note that the run has stopped early. Without stored records, a rerun needs no point."""
        if point is None:
            print_note(
                f"cannot be resumed: the partitions of {self.stream} have changed during this run"
            )
        elif point.stored_count or point.unsettled_count:
            self.point = point

    @property
    def found_no_stream(self) -> bool:
        """Whether the stream was missing from the start, so that its error says everything."""
        return isinstance(self.failure, UnknownStream) and not self.count

    def print(self, *, as_json: bool) -> None:
        """Print the acknowledged records' totals to stdout, and failures to stderr."""
        name = self.stream
        total = Acknowledged(self.count)
        if len(self.partitions) == 1:
            ((name, total),) = self.partitions.items()
        facts = asdict(total)
        if as_json:
            failed = {"refused": self.refused, "unknown": self.unknown, "not_sent": self.not_sent}
            if len(self.partitions) > 1:
                facts["partitions"] = {key: asdict(each) for key, each in self.partitions.items()}
            if self.point is not None:
                facts["resume"] = self.point.text
            print_json({"stream": name, **facts, **(failed if self.failure else {})})
        elif not (self.found_no_stream and sys.stdout.isatty()):
            texts = ("-" if value is None else str(value) for value in facts.values())
            print(" ".join(f"{name}={text}" for name, text in zip(facts, texts, strict=True)))
            if name != self.stream and is_bare(self.stream):
                click.echo(f"cute: these are offsets of the partition {name}", err=True)
        if self.failure is not None and not self.found_no_stream:
            upto = "" if total.last_offset is None else f", up to offset {total.last_offset}"
            unsent = f", {self.not_sent} read but not sent" if self.not_sent else ""
            click.echo(
                f"cute: {self.count} records acknowledged{upto}; "
                f"{self.refused} refused, {self.unknown} with unknown outcome{unsent}",
                err=True,
            )

    def print_resume_advice(self, unit: str) -> None:
        """Say how to go on after an early stop. `unit` is the input's word for a record."""
        if self.is_complete:
            print_note("the whole input is stored")
        elif self.point is not None:
            print_note(self.point.advice(unit))
