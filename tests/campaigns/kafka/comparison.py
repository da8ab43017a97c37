"""Sending each request to Apache Kafka and to a node, and comparing their responses.

The accepted differences are the rows of the table in `docs/reference/kafka.md`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from kafka.errors import for_code
from kafka.record import MemoryRecords

from support.kafka import BY_NAME, KafkaEnd
from support.waiting import DEADLINE_S

PAGE: Final = Path(__file__).parents[3] / "docs/reference/kafka.md"
VALID: Final = "valid"
_OPAQUE: Final = {"message", "help", "cluster", "port", "rack"}
"""Texts for people, and facts of the deployment."""
_CHOSEN: Final = {
    *("id", "member", "leader", "producer_id", "leader_epoch", "epoch", "assignment_epoch")
}
"""Values that each server chooses; only their presence is compared."""
_TRANSIENT: Final = {6, 14, 15, 16, 51}
"""Errors while Kafka opens a partition, loads a coordinator or ends a transaction."""
_READS: Final = ("Fetch", "OffsetFetch", "ListOffsets", "DescribeProducers", "ListTransactions")
_SETTLE_S: Final = 10.0
"""Time for Kafka to show the effect of an acknowledged EndTxn in these reads."""
_KEYS: Final = ("name", "index", "group")


class Difference(NamedTuple):
    request: str
    case: str
    field: str
    kafka: str
    here: str

    def covers(self, found: Difference) -> bool:
        """Return whether this row of the table, whose cells list patterns, accepts `found`."""
        return all(
            any(fnmatchcase(value, pattern) for pattern in cell.split("; "))
            for cell, value in zip(self, found, strict=True)
        )


def documented() -> list[Difference]:
    section = PAGE.read_text().partition("\n## Differences in responses\n")[2].split("\n## ")[0]
    lines = [line for line in section.replace("`", "").splitlines() if line.startswith("| ")]
    rows = [Difference(*line[2:-2].split(" | ")) for line in lines]
    return [row for row in rows if row.request != "request"]


@dataclass(frozen=True)
class Both:
    """A value that differs between the servers, such as a response or an id in it."""

    kafka: Any
    here: Any

    def __getitem__(self, key: str | int) -> Both:
        return Both(self.kafka[key], self.here[key])


class Diverged(Exception):
    """Only one server accepted a write, so their states can no longer be compared."""


@dataclass
class Comparison:
    kafka: KafkaEnd
    here: KafkaEnd
    restart: Callable[[], Awaitable[Both]]
    """Restarts both servers, and returns new connections to them."""
    random: Random = field(default_factory=Random)
    sequence: str = ""
    """Name of the current sequence, which is also that of its topic, group and producer."""
    accepted: list[Difference] = field(default_factory=documented)
    found: dict[Difference, str] = field(default_factory=dict)
    """Each difference, with the sequence and version in which it first appeared."""
    sent: list[tuple[str, int]] = field(default_factory=list)

    def is_accepted(self, difference: Difference) -> bool:
        return any(row.covers(difference) for row in self.accepted)

    async def elect(self) -> None:
        """Give every partition a new leader epoch."""
        ends = await self.restart()
        self.kafka, self.here = ends.kafka, ends.here

    def expect_same(self, request: str, case: str, name: str, value: Both) -> None:
        """Compare a value that a sequence derives from the responses to a request."""
        for each in _compare(name, value.kafka, value.here, set()):
            self.found.setdefault(Difference(request, case, *each), self.sequence)

    def version(self, request: str, oldest: int = 0) -> int:
        return self.random.randint(max(oldest, BY_NAME[request].oldest), BY_NAME[request].newest)

    def vary(
        self, valid: dict[str, Any], cases: Mapping[str, dict[str, Any]]
    ) -> tuple[str, dict[str, Any]]:
        """Return a case and its fields: half of the time `valid`, or else changed by a case."""
        case = self.random.choice([VALID, self.random.choice(list(cases))])
        return case, valid | cases.get(case, {})

    async def ask(
        self,
        request: str,
        case: str,
        version: int | None = None,
        /,
        ignored: Collection[str] = (),
        **fields: Any,
    ) -> Both:
        """Compare the responses to a request, by default in a random version. Raises Diverged."""
        version = self.version(request) if version is None else version
        self.sent.append((request, version))
        here = await self._ask("here", request, version, fields)
        began = time.monotonic()
        while True:
            kafka = await self._ask("kafka", request, version, fields)
            compared = _compare("", kafka, here, _OPAQUE | set(ignored))
            found = [Difference(request, case, *each) for each in compared]
            is_new = any(not (self.is_accepted(each) or each in self.found) for each in found)
            patience_s = _SETTLE_S if is_new and request in _READS else 0
            if _TRANSIENT & set(errors_in(kafka)):
                patience_s = DEADLINE_S
            if time.monotonic() - began >= patience_s:
                break
            await asyncio.sleep(0.02)
        for each in found:
            self.found.setdefault(each, f"{self.sequence}, version {version}")
        is_write = request not in _READS and not fields.get("only_check")
        if is_write and any(errors_in(kafka)) != any(errors_in(here)):
            raise Diverged
        return Both(kafka, here)

    async def _ask(self, side: str, request: str, version: int, fields: Any) -> dict[str, Any]:
        response = await getattr(self, side).ask(request, version, **_side(fields, side))
        if request == "ListGroups":  # the groups of earlier sequences may have diverged
            named = self.sequence, "missing"
            response["groups"] = [each for each in response["groups"] if each["group"] in named]
        return response


def errors_in(value: Any) -> Iterator[int]:
    if isinstance(value, dict):
        yield value.get("error") or 0
        value = list(value.values())
    for each in value if isinstance(value, list) else ():
        yield from errors_in(each)


def _side(value: Any, side: str) -> Any:
    if isinstance(value, dict):
        return {name: _side(each, side) for name, each in value.items()}
    if isinstance(value, list):
        return [_side(each, side) for each in value]
    return getattr(value, side) if isinstance(value, Both) else value


def _compare(name: str, kafka: Any, here: Any, ignored: set[str]) -> Iterator[tuple[str, str, str]]:
    """Yield each field that differs, with both values. Beside an error, no field has a meaning."""
    if name in ignored:
        return
    kafka, here = _normalize(name, kafka), _normalize(name, here)
    if isinstance(kafka, dict) and isinstance(here, dict):
        for key in ["error"] if kafka.get("error") or here.get("error") else kafka:
            yield from _compare(key, kafka[key], here[key], ignored)
    elif isinstance(kafka, list) and isinstance(here, list):
        if len(kafka) != len(here):
            yield name, f"{len(kafka)} items", f"{len(here)} items"
            return
        for pair in zip(sorted(kafka, key=_order), sorted(here, key=_order), strict=True):
            yield from _compare(f"{name}[]", *pair, ignored)
    elif kafka != here:
        yield name, _text(kafka), _text(here)


def _order(item: Any) -> str:
    return str([item.get(key) for key in _KEYS] if isinstance(item, dict) else item)


def _text(value: Any) -> str:
    return "null" if value is None else "empty" if value in ("", [], b"") else str(value)


def _normalize(name: str, value: Any) -> Any:
    if name == "error":
        return for_code(value).message if value else "NONE"
    if name in _CHOSEN:
        return None if value in (None, "", -1) or getattr(value, "int", 1) == 0 else "set"
    if name == "records":
        return list(_records(bytes(value)))
    if name in ("aborted", "pattern"):
        return value or None
    return bytes(value) if isinstance(value, memoryview) else value


def _records(data: bytes) -> Iterator[dict[str, Any]]:
    batches = MemoryRecords(data)
    while (batch := batches.next_batch()) is not None:
        assert batch.validate_crc()
        for record in () if batch.is_control_batch else batch:
            names = "offset", "timestamp", "key", "value", "headers"
            yield {name: getattr(record, name) for name in names}
