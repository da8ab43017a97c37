"""The drill's own clients, which use all nodes and detect any misbehaviour of the cluster.

- Writers: the product's client, which retries; one append in flight each.
- Probes: one new append to every node every `PROBE_S`, regardless of earlier ones. They are never
  retried, and show when the cluster accepts writes at all.
- Readers: read the stream's end on every node, alternating linearizable and local reads.
"""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Sequence
from typing import Any, Final

import aiohttp

from ...client import AsyncClient, OutcomeUnknown, Refused
from ..sim.engine.checks.history import Outcome
from .observations import Append, Observations, Read, record_digest
from .one_node import http_session
from .rate import Rate

PROBE_S: Final = 0.05
READ_S: Final = 0.05
PAUSE_S: Final = 0.01


class Load:
    """The drill's own clients. They are the only writers of `stream`."""

    def __init__(self, urls: Sequence[str], stream: str, seen: Observations) -> None:
        self.urls = urls
        self.stream = stream
        self.seen = seen
        self.rate = Rate()
        """The writers' rate. Probes do not count: they keep their pace however slow a node is."""
        self._numbers = itertools.count()

    async def run(self, writers: int = 6) -> None:
        ended = asyncio.Event()
        async with (
            AsyncClient(self.urls, ca=os.environ.get("CUTE_CA")) as client,
            http_session() as session,
            asyncio.TaskGroup() as group,
        ):
            for _ in range(writers):
                group.create_task(self._write(client))
            for url in self.urls:
                group.create_task(self._probe(session, url))
                group.create_task(self._read(session, url, ended))
            try:
                await ended.wait()
            finally:
                ended.set()

    async def goes_on(self, appends: int = 50, deadline_s: float = 20) -> None:
        """Wait until `appends` appends that start after this call are acknowledged.

        Raises TimeoutError after `deadline_s`.
        """
        first = len(self.seen.appends[self.stream])
        async with asyncio.timeout(deadline_s):
            while self._acknowledged_since(first) < appends:
                await asyncio.sleep(0.02)

    def _acknowledged_since(self, first: int) -> int:
        return sum(each.outcome is Outcome.ACKED for each in self.seen.appends[self.stream][first:])

    def next_append(self, more: bytes = b"") -> tuple[bytes, Append]:
        """Record the start of a new append; return its unique value and the `Append`."""
        value = b"value %d%b" % (next(self._numbers), more)
        return value, self.seen.append(self.stream, Append([record_digest(value)], self.seen.now()))

    async def produce(self, client: AsyncClient, more: bytes = b"") -> None:
        value, append = self.next_append(more)
        try:
            receipt = await client.produce(self.stream, value)
        except Refused:
            append.outcome = Outcome.REFUSED
        except OutcomeUnknown:
            pass
        else:
            append.acknowledged(receipt.first_offset, self.seen.now())
            self.rate.acknowledged_at.append(append.ended)

    async def _write(self, client: AsyncClient) -> None:
        while True:
            await self.produce(client)
            await asyncio.sleep(PAUSE_S)

    async def _probe(self, session: aiohttp.ClientSession, url: str) -> None:
        """Send a node a new append every `PROBE_S`; none waits longer than `RESPONSE_S`."""
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self._probe_once(session, url))
                await asyncio.sleep(PROBE_S)

    async def _probe_once(self, session: aiohttp.ClientSession, url: str) -> None:
        value, append = self.next_append()
        try:
            async with session.post(
                f"{url}/v1/streams/{self.stream}/records?timeout_ms=5000",
                json={"records": [{"value": value.decode()}]},
            ) as response:
                self._record_leader(response)
                answer = await response.json(content_type=None)
        except aiohttp.ClientConnectorError:
            answer = {"side_effect": "none"}
        except OSError, TimeoutError, ValueError, aiohttp.ClientError:
            return
        if "first_offset" in answer:
            append.acknowledged(answer["first_offset"], self.seen.now())
        elif answer["side_effect"] == "none":
            append.outcome = Outcome.REFUSED

    def _record_leader(self, response: aiohttp.ClientResponse) -> None:
        leader, term = response.headers.get("Cute-Leader"), response.headers.get("Cute-Term")
        if leader and term:
            self.seen.leaders.setdefault(int(term), (self.seen.now(), leader))

    async def _read(self, session: aiohttp.ClientSession, url: str, ended: asyncio.Event) -> None:
        for consistency in itertools.cycle(("linearizable", "local")):
            if ended.is_set():
                # a cancellation that coincides with aiohttp's timeout may raise TimeoutError
                return
            began = self.seen.now()
            try:
                async with session.get(
                    f"{url}/v1/streams/{self.stream}/records",
                    params={"offset": "-1", "consistency": consistency},
                ) as response:
                    page: Any = await response.json(content_type=None)
                if response.status == 200:
                    who = None if consistency == "linearizable" else f"local reads of {url}"
                    read = Read(began, self.seen.now(), page["next_offset"], who)
                    self.seen.reads[self.stream].append(read)
            except OSError, TimeoutError, ValueError, aiohttp.ClientError:
                pass
            await asyncio.sleep(READ_S)
