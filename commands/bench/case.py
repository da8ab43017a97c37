"""Benchmark cases, and their division among worker processes. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any, Self

from cute_logger.common.units import count_text

CATCH_UP_BYTES = 128 * 1024 * 1024
CATCH_UP_RECORDS_MAX = 500_000
BATCH_BYTES = 131_072
"""The client's default size of a batch."""
DUE_BYTES = 8
"""Number of bytes at the start of a value that hold its scheduled send time; see `loads`."""


class Kind(StrEnum):
    ONE_IN_FLIGHT = "one-in-flight"
    """Each producer waits for the acknowledgement before it appends again."""
    PIPELINED = "pipelined"
    """Producers send as fast as possible, with many records in flight."""
    FIXED_RATE = "fixed-rate"
    """Open-loop load: appends are scheduled at fixed times, and latency is measured from the
    scheduled time.
    """
    CATCH_UP = "catch-up"
    """Readers read a stream from its beginning to its end."""
    TAIL = "tail"
    """Readers follow streams while a batching producer sends at a fixed rate. Latency is measured
    from a record's scheduled send time to its arrival at a reader.
    """


@dataclass(frozen=True, slots=True)
class Case:
    """The settings of one benchmark case. Raises a ValueError that names any invalid setting."""

    kind: Kind
    value_bytes: int = 1000
    producers: int = 1
    readers: int = 1
    streams: int = 1
    processes: int = 1
    """Number of worker processes among which the producers are divided or, in the catch-up and tail
    cases, the readers.
    """
    seconds: float = 5.0
    warm_up_s: float = 1.0
    rate: float = 0.0
    """Records per second of all producers together, for fixed-rate and tail."""
    records: int = 0
    """Number of records per stream in the catch-up case. 0 means 128 MiB or 500,000 records,
    whichever is less, divided among the streams.
    """
    linger_ms: float = 5.0
    batch_bytes: int = BATCH_BYTES
    in_flight: int = 5

    def __post_init__(self) -> None:
        least = DUE_BYTES if self.kind is Kind.TAIL else 1
        if self.value_bytes < least:
            raise ValueError(f"value_bytes: must be at least {least}")
        for name in ("producers", "readers", "streams", "processes", "batch_bytes", "in_flight"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name}: must be at least 1")
        if self.seconds <= 0 or self.warm_up_s < 0:
            raise ValueError("seconds: must be greater than 0")
        if self.kind in (Kind.FIXED_RATE, Kind.TAIL) and self.rate <= 0:
            raise ValueError("rate: must be greater than 0")
        clients = self.readers if self.kind is Kind.CATCH_UP else self.producers
        if self.streams > clients and self.kind is not Kind.TAIL:
            raise ValueError("streams: must not exceed the number of clients")

    @property
    def paced_per_stream(self) -> int:
        """Number of appends per stream in the tail and fixed-rate cases, including the warm-up."""
        return max(1, round(self.rate * (self.warm_up_s + self.seconds) / self.streams))

    @property
    def name(self) -> str:
        """The case in one line, for a table."""
        parts = [f"{self.kind.value} {self.value_bytes} B"]
        if self.rate and self.kind in (Kind.FIXED_RATE, Kind.TAIL):
            parts.append(f"{self.rate:g}/s")
        if self.kind in (Kind.CATCH_UP, Kind.TAIL):
            parts.append(count_text(self.readers, "reader"))
        if self.producers > 1 and self.kind is not Kind.CATCH_UP:
            parts.append(count_text(self.producers, "producer"))
        if self.streams > 1:
            parts.append(count_text(self.streams, "stream"))
        if self.kind is Kind.PIPELINED and self.batch_bytes != BATCH_BYTES:
            parts.append(f"batches of {self.batch_bytes // 1024} KiB")
        return ", ".join(parts)

    @property
    def records_kept(self) -> int:
        """Number of records per stream that the catch-up case writes and then reads back."""
        by_size = min(CATCH_UP_RECORDS_MAX, CATCH_UP_BYTES // self.value_bytes)
        return self.records or max(1, by_size // self.streams)


@dataclass(frozen=True, slots=True)
class Assignment:
    """The part of a case that one worker process does."""

    kind: Kind
    role: str
    """The worker's role, `produce` or `read`; a tail needs both."""
    servers: list[str]
    streams: list[str]
    """The stream of each of the worker's producers or readers."""
    case: Case
    rate: float = 0.0
    """This worker's share of the rate, for all its producers together."""
    records: int = 0
    """Number of records that each reader expects, or that each producer sends to fill a stream for
    the catch-up case; 0 means run until the time is up.
    """

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, shape: dict[str, Any]) -> Self:
        case = Case(**{**shape["case"], "kind": Kind(shape["case"]["kind"])})
        return cls(**{**shape, "kind": Kind(shape["kind"]), "case": case})


def prefill_assignment(
    case: Case, servers: Sequence[str], streams: Sequence[str]
) -> Assignment | None:
    """Return the assignment that fills the streams before a catch-up case; None for other cases."""
    if case.kind is not Kind.CATCH_UP:
        return None
    return Assignment(
        Kind.PIPELINED, "produce", [*servers], [*streams], case, records=case.records_kept
    )


def build_assignments(
    case: Case, servers: Sequence[str], streams: Sequence[str]
) -> list[Assignment]:
    """Divide the case among worker processes. Producer or reader i uses stream i modulo the number
    of streams.
    """
    if case.kind is Kind.CATCH_UP:
        return _assignments(case, "read", case.readers, servers, streams, case.records_kept)
    if case.kind is Kind.TAIL:
        # The clock of the load must not wait for the readers: it has a process of its own.
        pace = Assignment(case.kind, "produce", [*servers], [*streams], case, case.rate)
        return [
            pace,
            *_assignments(case, "read", case.readers, servers, streams, case.paced_per_stream),
        ]
    return _assignments(case, "produce", case.producers, servers, streams)


def _assignments(
    case: Case,
    role: str,
    count: int,
    servers: Sequence[str],
    streams: Sequence[str],
    records: int = 0,
) -> list[Assignment]:
    mine = [streams[i % len(streams)] for i in range(count)]
    assignments = []
    for process in range(min(case.processes, count)):
        share = mine[process :: case.processes]
        rate = case.rate * len(share) / count
        # Each worker begins at another node: clients spread over the cluster.
        first = process % len(servers)
        rotated = [*servers[first:], *servers[:first]]
        assignments.append(Assignment(case.kind, role, rotated, share, case, rate, records))
    return assignments
