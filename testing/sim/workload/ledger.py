"""A ledger of the responses that clients got, which is checked against the stream's contents.

Every record has a unique value, which identifies its append. When the cluster is replaced, all
guarantees about older values end, and readers need only get the new ones.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable
from typing import Final

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.transport.endpoints import ReadFrom

from ..plan import REPLACEMENTS
from ..scenario import Sim

EVENTS: Final = "events"
"""The stream that all writers share."""
OLD, NEW = b"v", b"w"
"""First letter of the values made before and after the cluster was replaced."""
PAUSE_S: Final = 0.6
"""Mean pause of a writer between two appends."""
READ_FROM: Final[tuple[ReadFrom | None, ...]] = (None, "followers", "leader", "followers")
"""The Python clients' `read_from` in consecutive seeds."""


class Ledger:
    def __init__(self, sim: Sim, root_token: str | None) -> None:
        self.urls = sim.urls
        self.read_from = READ_FROM[sim.seed % len(READ_FROM)]
        self.may_be_replaced = not set(sim.faults).isdisjoint(REPLACEMENTS)
        self.root_token = root_token
        self.token: str | None = None
        """The clients' access token, if the nodes require one."""
        self.is_set_up = threading.Event()
        """An event that is set while the streams and the token exist in the current cluster."""
        self.are_epochs_ahead = False
        """True if the stream's leader epoch is ahead of the clock that new epochs derive from.

        A replacement cluster's epochs may then be no higher than the old ones.
        """
        self._sim = sim
        self._writes_until = time.time() + sim.seconds
        self._count = 0
        self._by_offset: dict[bytes, dict[int, bytes]] = {OLD: {}, NEW: {}}
        """Values by offset, separately for the old and the new cluster (`OLD`, `NEW`)."""
        self._written: set[bytes] = set()
        self._refused: set[bytes] = set()
        self._together: list[set[bytes]] = []

    @property
    def is_replaced(self) -> bool:
        return self._sim.is_replaced

    @property
    def end(self) -> int:
        """The offset after the newest record that was acknowledged or read."""
        return max(self._by_offset[self._cluster_prefix], default=-1) + 1

    @property
    def _cluster_prefix(self) -> bytes:
        return NEW if self.is_replaced else OLD

    def client(self) -> AsyncClient:
        return AsyncClient(self.urls, token=self.token, read_from=self.read_from)

    def current_values(self, values: Iterable[bytes | None]) -> set[bytes]:
        """Return the subset of `values` that were generated for the current cluster."""
        return {value for value in values if value and value.startswith(self._cluster_prefix)}

    async def append_slots(self) -> AsyncIterator[None]:
        """Yield once per append that a writer should make, until the fault period ends."""
        while time.time() < self._writes_until:
            yield
            await asyncio.sleep(random.expovariate(1 / PAUSE_S))

    def new_value(self) -> bytes:
        self._count += 1
        return b"%s%d" % (self._cluster_prefix, self._count)

    def record_offset(self, offset: int | None, value: bytes | None) -> None:
        """Record that a receipt or a read showed `value` at `offset`."""
        assert offset is not None
        assert value is not None, f"a record without a value at {offset}"
        if self.current_values([value]):
            known = self._by_offset[self._cluster_prefix].setdefault(offset, value)
            assert known == value, f"{known!r} was at offset {offset}, and now {value!r} is"

    def record_receipt(self, offset: int, value: bytes, end_before: int) -> None:
        """Record an append's receipt; `end_before` is the value of `end` when it began."""
        if self.current_values([value]):
            assert offset >= end_before, f"{value!r} got offset {offset}, after {end_before - 1}"
        self.record_offset(offset, value)

    def record_written(self, value: bytes) -> None:
        """Record that `value` was acknowledged, without an offset."""
        self._written.add(value)

    def record_transaction(self, values: Iterable[bytes]) -> None:
        """Record that `values` form one transaction: either all or none must be written."""
        self._together.append(set(values))

    def record_refusal(self, value: bytes) -> None:
        """Record that `value` was refused, and is certainly not written."""
        self._refused.add(value)

    async def check(self, log: AsyncClient) -> list[bytes | None]:
        """Return the stream's values, after comparing them with all responses that clients got."""
        told, written = (
            dict(self._by_offset[self._cluster_prefix]),
            self.current_values(self._written),
        )
        values = await values_of(log, EVENTS)
        for offset, value in told.items():
            found = values[offset] if offset < len(values) else None
            assert found == value, f"{value!r} was at offset {offset}, and now {found!r} is"
        twice = self.current_values(value for value in values if values.count(value) > 1)
        assert not twice, f"written twice: {twice}"
        assert written <= set(values), f"acknowledged but lost: {written - set(values)}"
        refused = self._refused & self.current_values(values)
        assert not refused, f"refused but written: {refused}"
        halves = [each for each in self._together if 0 < len(each & set(values)) < len(each)]
        assert not halves, f"a part of a transaction is written: {sorted(halves[0])}"
        return values


async def values_of(log: AsyncClient, stream: str) -> list[bytes | None]:
    return [record.value async for record in log.read_iter(stream, consistency="linearizable")]


class Reader(ABC):
    """The progress of a reader, or a group of them, that must get every record in order."""

    copies = 2
    outlives_cluster = True
    """False if the reader must be restarted when the cluster is replaced."""

    def __init__(self, ledger: Ledger, name: str) -> None:
        self.next_offset = 0
        self._ledger = ledger
        self._name = name
        self._got: set[bytes | None] = set()

    @abstractmethod
    def run(self) -> object:
        """Read forever, as the main function of a process; may be an `async def`."""

    def record_delivery(self, offset: int | None, value: bytes | None, lowest: int) -> None:
        """Record a delivery, which must skip nothing, and repeat nothing below `lowest`."""
        self._ledger.record_offset(offset, value)
        assert offset is not None
        if not self._ledger.is_replaced:
            assert lowest <= offset <= self.next_offset, (
                f"{self._name} got offset {offset}, not one of {lowest} to {self.next_offset}"
            )
        self.next_offset = max(self.next_offset, offset + 1)
        self._got.add(value)

    async def check(self, log: AsyncClient, values: list[bytes | None]) -> None:
        missing = self._ledger.current_values(values) - self._got
        assert not missing, f"{self._name} never got {sorted(missing)}"
