"""The answers that clients of any protocol got, and the checks that they are all true.

Every record has a value of its own, so a value says which append it came from.
"""

from __future__ import annotations

import asyncio
import random
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import Final

from ....client.async_client import AsyncClient

EVENTS: Final = "events"
"""The stream that all writers share."""
PAUSE_S: Final = 0.6
"""Mean pause of a writer between two appends."""


class Ledger:
    def __init__(self, urls: list[str], seconds: float) -> None:
        self.urls = urls
        self.end = 0
        """The offset behind the newest record that was acknowledged or read."""
        self._writes_until = time.time() + seconds
        self._count = 0
        self._values: dict[int, bytes] = {}
        self._written: set[bytes] = set()
        self._refused: set[bytes] = set()

    async def turns(self) -> AsyncIterator[None]:
        """Yield whenever a writer is to append, for as long as faults begin."""
        while time.time() < self._writes_until:
            yield
            await asyncio.sleep(random.expovariate(1 / PAUSE_S))

    def new_value(self) -> bytes:
        self._count += 1
        return b"v%d" % self._count

    def placed(self, offset: int | None, value: bytes | None) -> None:
        """Note that a client was told `value` is at `offset`, by a receipt or by a read."""
        assert offset is not None
        assert value is not None, f"a record without a value at {offset}"
        known = self._values.setdefault(offset, value)
        assert known == value, f"{known!r} was at offset {offset}, and now {value!r} is"
        self.end = max(self.end, offset + 1)

    def appended(self, offset: int, value: bytes, end_before: int) -> None:
        """Note a receipt for an append that began when `end` was `end_before`."""
        assert offset >= end_before, f"{value!r} got offset {offset}, after {end_before - 1}"
        self.placed(offset, value)

    def written(self, value: bytes) -> None:
        """Note that a client was told `value` is written, but not where."""
        self._written.add(value)

    def refused(self, value: bytes) -> None:
        """Note that a client was told `value` is certainly not written."""
        self._refused.add(value)

    async def check(self, log: AsyncClient) -> list[bytes | None]:
        """Return the stream's values, after comparing them with all that clients were told."""
        told, written = dict(self._values), set(self._written)
        values = await values_of(log, EVENTS)
        for offset, value in told.items():
            found = values[offset] if offset < len(values) else None
            assert found == value, f"{value!r} was at offset {offset}, and now {found!r} is"
        twice = [value for offset, value in enumerate(values) if value in values[:offset]]
        assert not twice, f"written twice: {twice}"
        assert written <= set(values), f"acknowledged but lost: {written - set(values)}"
        assert self._refused.isdisjoint(values), f"refused but written: {self._refused & {*values}}"
        return values


async def values_of(log: AsyncClient, stream: str) -> list[bytes | None]:
    return [record.value async for record in log.read_iter(stream, consistency="linearizable")]


class Reader(ABC):
    """The progress of a reader, or a group of them, that must get every record in order."""

    def __init__(self, ledger: Ledger, name: str) -> None:
        self.next_offset = 0
        self._ledger = ledger
        self._name = name

    @abstractmethod
    def run(self) -> object:
        """Read for ever, as one process; may be an `async def`."""

    def got(self, offset: int | None, value: bytes | None, *, may_repeat: bool = False) -> None:
        self._ledger.placed(offset, value)
        assert offset is not None
        is_next = offset == self.next_offset or (may_repeat and offset < self.next_offset)
        assert is_next, f"{self._name} got offset {offset} instead of {self.next_offset}"
        self.next_offset = max(self.next_offset, offset + 1)

    async def check(self, log: AsyncClient, values: list[bytes | None]) -> None:
        assert self.next_offset == len(values), (
            f"{self._name} stands at offset {self.next_offset} of {len(values)}"
        )
