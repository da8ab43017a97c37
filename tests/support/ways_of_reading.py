"""The table of the client's ways to read, and of the conditions under which each is tested.

`tests/client/live/test_ways_of_reading.py` runs its cases, except those of the outage, which share
one simulation: `tests/testing/sim/reading_outage.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from itertools import combinations, product
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from cute_logger.client import AsyncClient, Client, Job, LogPage, Record
from cute_logger.common.partitions import public_name
from cute_logger.history import AsyncHistoryClient, HistoryClient

GROUP = "readers"
MARK = b"wanted"
"""Text that the filtered tail selects. Every record of the tests has it."""


class Way(NamedTuple):
    method: str
    options: dict[str, Any]
    covers_topic: bool = False
    waits: bool = True

    @property
    def has_block(self) -> bool:
        return "group" in self.options

    @property
    def has_lease(self) -> bool:
        return self.method.startswith("consume")

    @property
    def is_global(self) -> bool:
        return "_log" in self.method


_GROUP = {"group": GROUP}
WAYS = {
    "read_iter": Way("read_iter", {}, waits=False),
    "read_log_pages": Way("read_log_pages", {}, covers_topic=True, waits=False),
    "tail": Way("tail", {}),
    "filtered tail": Way("tail", {"contains": MARK}),
    "tail_log": Way("tail_log", {}, covers_topic=True),
    "consume": Way("consume", _GROUP),
    "consume all": Way("consume", _GROUP, covers_topic=True),
    "consume_log": Way("consume_log", _GROUP, covers_topic=True),
    "work": Way("work", _GROUP),
    "work all": Way("work", _GROUP, covers_topic=True),
}
OTHER_METHODS = {
    "read_pages": "`read_iter` is made of its pages",
    "tail_pages": "`tail` is made of its pages",
    "tail_log_pages": "`tail_log` is made of its pages",
    "search": "it looks records up in an index: see tests/client/live/test_indexes.py",
    "search_pages": "as `search`",
    "query_pages": "as `search`",
}
"""The client's other iterators, with the reason why each has no row."""

CONDITIONS = (
    "trimmed in part",
    "trimmed to the end",
    "compacted",
    "empty",
    "added",
    "outage",
    "backlog",
    "one busy",
    "left",
    "failed",
)
NOT_APPLICABLE = {
    **{
        (name, condition): "it reads one partition, which is a stream of its own"
        for name, way in WAYS.items()
        for condition in ("added", "one busy")
        if not way.covers_topic
    },
    ("read_log_pages", "added"): "its first page fixes the end of its range",
    ("work all", "one busy"): "its requests are sized by the loop's speed, for the due partitions",
}
"""The cells without a case, with the reason."""


class Case(NamedTuple):
    name: str
    condition: str
    role: str
    style: str
    client: str

    @property
    def way(self) -> Way:
        return WAYS[self.name]

    def __str__(self) -> str:
        return ", ".join(self)


def possible_cases() -> list[Case]:
    dimensions = ("holder", "standby"), ("async", "blocking"), ("plain", "strict", "history")
    return [
        case
        for case in (Case(*values) for values in product(WAYS, CONDITIONS, *dimensions))
        if case[:2] not in NOT_APPLICABLE and (case.way.has_lease or case.role == "holder")
    ]


def pairs_of(case: Case) -> set[tuple[object, ...]]:
    """Return the combinations that a case covers: all pairs, and those that decide its result."""
    pairs: set[tuple[object, ...]] = {*combinations(enumerate(case), 2)}
    if case.condition.startswith("trimmed") or case[:2] == ("consume all", "one busy"):
        pairs.add((case.name, case.condition, case.client))
    if case.condition == "outage":
        is_pushed = case.name in ("tail", "consume all") and case.client != "history"
        pairs.add((case.name, case.condition, case.role, is_pushed and case.role == "holder"))
    if case.condition in ("left", "failed"):
        pairs.add((case.name, case.condition, case.style))
    return pairs


def _covering_cases() -> list[Case]:
    shuffled = possible_cases()
    Random(0).shuffle(shuffled)  # or the first value of each dimension would win every tie
    candidates = {case: pairs_of(case) for case in shuffled}
    missing = set().union(*candidates.values())
    chosen = []
    while missing:
        chosen.append(best := max(candidates, key=lambda case: len(candidates[case] & missing)))
        missing -= candidates[best]
    return sorted(chosen)


CASES = _covering_cases()


def cases_of(*conditions: str) -> list[Case]:
    return [case for case in CASES if case.condition in conditions]


@dataclass
class Program:
    """A program that reads a topic in the way of a case. It keeps no records."""

    case: Case
    urls: list[str]
    topic: str
    """The name that the program passes; for a way of one partition, it may be `NAME@0`."""
    history: Path
    client_options: dict[str, Any] = field(default_factory=dict)
    seen: list[tuple[str, int]] = field(default_factory=list)
    """Partition and offset of each delivered record."""
    after_record: Callable[[], Awaitable[bool]] | None = None
    """A function that runs on the test's event loop, and returns True to leave the loop."""
    source: Any = None
    """The iterator, consumer or worker, which outlives its block."""
    client: Any = None

    @property
    def position(self) -> str:
        """The name under which the group has its lease."""
        return f"@{self.topic}" if self.case.way.is_global else public_name(self.topic)

    async def run(self) -> None:
        """Read until `after_record` says to leave, or the way ends; the client stays open."""
        if self.case.style == "async":
            await self._run_async()
        else:
            await asyncio.to_thread(self._run_blocking, asyncio.get_running_loop())

    async def close(self) -> None:
        if self.case.style == "async":
            await self.client.close()
        else:
            await asyncio.to_thread(self.client.close)

    def _open(self, plain: type, with_history: type) -> None:
        options = {"strict": self.case.client == "strict", **self.client_options}
        if self.case.client == "history":
            self.client = with_history(self.history, self.urls, **options)
        else:
            self.client = plain(self.urls, **options)
        way = self.case.way
        lacks_majority = self.case.condition == "outage" and not way.waits
        level = {"consistency": "local"} if lacks_majority else {}
        self.source = getattr(self.client, way.method)(self.topic, **way.options, **level)

    async def _run_async(self) -> None:
        self._open(AsyncClient, AsyncHistoryClient)
        async with self.source if self.case.way.has_block else aclosing(self.source):
            while self._note(await anext(self.source, None)):
                if self.after_record is not None and await self.after_record():
                    break

    def _run_blocking(self, loop: asyncio.AbstractEventLoop) -> None:
        self._open(Client, HistoryClient)
        with self.source if self.case.way.has_block else closing(self.source):
            while self._note(next(self.source, None)):
                if self.after_record is None:
                    continue
                if asyncio.run_coroutine_threadsafe(self.after_record(), loop).result():
                    break

    def _note(self, item: Record | Job | LogPage | None) -> bool:
        if isinstance(item, Job):
            with item:
                self._note(item.record)
        elif isinstance(item, LogPage):
            self.seen += [(record.stream, record.offset) for record in item.records]
        elif item is not None:
            self.seen.append((item.stream or self.topic, item.offset))
        return item is not None
