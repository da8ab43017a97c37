"""Clients' calls, their results, and their times.

A record is identified by its *mark*: a digest of its key, its value, and the number that a client
gave it in the header `drill`. So values may repeat, and large ones take no memory.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

import msgspec
import xxhash

from ...common.partitions import stored_name, topic_of
from ..sim.engine.checks.history import Outcome

HEADER: Final = "drill"


def record_digest(
    value: bytes | None, key: bytes | None = None, number: str | None = None
) -> bytes:
    return xxhash.xxh3_128_digest(msgspec.msgpack.encode((value, key, number)))


@dataclass(slots=True)
class Append:
    """One append with all its retries. Times are `Observations.now`."""

    marks: list[bytes]
    began: float
    session: str | None = None
    """Name of the client whose later reads must see this append; None without that guarantee."""
    ended: float = inf
    first_offset: int = -1
    outcome: Outcome = Outcome.UNKNOWN
    is_key_known: bool = True
    """False if the marks are of the values alone, and match records with any key."""

    def acknowledged(self, first_offset: int, now: float) -> None:
        self.first_offset, self.ended, self.outcome = first_offset, now, Outcome.ACKED


class Read(NamedTuple):
    """A successful read."""

    began: float
    ended: float
    end: int
    """The offset after the newest record that was visible to the read."""
    session: str | None
    """Name of the client or node whose reads must be monotonic; None for a linearizable read."""


class Violation(NamedTuple):
    kind: str
    text: str


class ServedRecords(NamedTuple):
    """A stream's records as one node serves them, from an offset on."""

    start: int
    marks: Sequence[bytes]
    digest: bytes = b""
    """Hash of the records as the node returns them, including timestamps and headers."""
    value_marks: Sequence[bytes] = ()
    """The marks that the records would have without their keys."""


@dataclass(slots=True)
class Observations:
    """The appends and reads that a drill's clients have made, by stored name.

    An append by a topic's name counts for the first partition until `place_in_partitions`.
    """

    appends: defaultdict[str, list[Append]] = field(default_factory=lambda: defaultdict(list))
    reads: defaultdict[str, list[Read]] = field(default_factory=lambda: defaultdict(list))
    leaders: dict[int, tuple[float, str]] = field(default_factory=dict)
    """The leader of each term, and when a client first learned of it."""
    _began: float = field(default_factory=time.monotonic)

    def now(self) -> float:
        """Return the seconds since the observations began."""
        return time.monotonic() - self._began

    def append(self, stream: str, append: Append) -> Append:
        """Record the start of an append. Its outcome is unknown until one is recorded."""
        self.appends[stored_name(stream)].append(append)
        return append

    def forget(self, stream: str) -> None:
        """Forget a stream that a client deletes: its name may be reused."""
        for by_partition in self.appends, self.reads:
            for name in [name for name in by_partition if topic_of(name) == stream]:
                del by_partition[name]

    def place_in_partitions(self, topic: str, served: Mapping[str, ServedRecords]) -> None:
        """Move each append by a topic's name to the partition that has its records.

        `served` has the records by stored name. An append that is nowhere stays in the first.
        """
        first = {*served[topic].marks}
        homes = {mark: name for name, records in served.items() for mark in records.marks}
        for append in self.appends.pop(topic, ()):
            mark = append.marks[0]
            self.appends[topic if mark in first else homes.get(mark, topic)].append(append)

    def acknowledged(self) -> Iterator[Append]:
        return (
            each
            for appends in self.appends.values()
            for each in appends
            if each.outcome is Outcome.ACKED
        )

    def gaps(self, since: float, until: float) -> list[tuple[float, float]]:
        """Return the intervals between consecutive acknowledgements, from `since` to `until`."""
        ended = sorted(each.ended for each in self.acknowledged() if since < each.ended < until)
        return [*pairwise([since, *ended, until])]
