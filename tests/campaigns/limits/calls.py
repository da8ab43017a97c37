"""Requests that cost the campaign little CPU time and memory, unlike those of the Python client."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import msgspec

from cute_logger.common import frames
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.record import Record, encode_records

TIMEOUT_MS = 60_000
FRAMES_IN_FLIGHT = 1000
REQUESTS_IN_FLIGHT = 32


class Failure(Exception):
    """A step has not had the expected result."""


class Append(NamedTuple):
    stream: str
    batch: bytes
    key: str | msgspec.UnsetType = msgspec.UNSET


def packed(value: bytes = b"paid", count: int = 1, **producer: int) -> bytes:
    """Return a batch of `count` equal records."""
    body = encode_records([Record(value)] * count)
    batch = build_batch(body, count=count, base_offset=0, timestamp=0, max_timestamp=0, **producer)
    return bytes(batch.data)


class NodeCalls:
    """Requests to one node. None is retried, and a refusal raises Failure."""

    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http = http
        self._url = url

    async def write(self, method: str, path: str, body: object) -> Any:
        url = f"{self._url}{path}?timeout_ms={TIMEOUT_MS}"
        async with self._http.request(method, url, json=body) as response:
            await _check_status(response)
            return msgspec.json.decode(await response.read())

    async def write_all(self, method: str, requests: Iterable[tuple[str, object]]) -> list[Any]:
        """Send paths with their bodies concurrently, so that they share Raft entries."""
        remaining = iter(requests)
        results = []
        while group := list(islice(remaining, REQUESTS_IN_FLIGHT)):
            results += await asyncio.gather(*(self.write(method, *request) for request in group))
        return results

    async def create(self, streams: Iterable[str]) -> None:
        await self.write_all("PUT", ((f"/v1/streams/{name}", {}) for name in streams))

    async def download(self, path: str) -> None:
        """Receive a response to its end, without keeping it."""
        async with self._http.get(self._url + path) as response:
            await _check_status(response)
            async for _ in response.content.iter_any():
                pass

    async def metrics(self) -> dict[str, float]:
        """Return each sample by its name with its labels."""
        async with self._http.get(f"{self._url}/metrics") as response:
            await _check_status(response)
            lines = (await response.text()).splitlines()
        samples = (line.rpartition(" ") for line in lines if line.startswith("cute_"))
        return {name: float(value) for name, _, value in samples}

    async def used(self, limit: str) -> float:
        return (await self.metrics())[f'cute_limit_used{{limit="{limit}"}}']

    async def append(self, appends: Iterable[Append], *, until_full: bool = False) -> int:
        """Send appends as frames, and return the number that were stored and not duplicates.

        With `until_full`, refusals for lack of memory are expected.
        """
        reader, writer = await self._connect()
        remaining = enumerate(appends, 1)
        stored = 0
        with closing(writer):
            writer.write(frames.PREAMBLE)
            await _receive_frame(reader)
            while group := list(islice(remaining, FRAMES_IN_FLIGHT)):
                writer.write(b"".join(_append_frame(*numbered) for numbered in group))
                for _ in group:
                    response = await _receive_frame(reader)
                    if "receipt" in response:
                        stored += not response["receipt"]["duplicate"]
                    elif not (until_full and response["problem"].get("limit") == "memory"):
                        raise Failure(f"an append was refused: {response['problem']}")
        return stored

    async def list_with_kafka(self) -> None:
        """Request all topics (Metadata, version 1) and all groups (ListGroups, version 0)."""
        reader, writer = await self._connect()
        with closing(writer):
            for api_key, version, body in ((3, 1, struct.pack(">i", -1)), (16, 0, b"")):
                request = struct.pack(">hhih", api_key, version, 1, 0) + body
                writer.write(struct.pack(">i", len(request)) + request)
                await reader.readexactly(int.from_bytes(await reader.readexactly(4)))

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        address = urlsplit(self._url)
        return await asyncio.open_connection(address.hostname, address.port)


async def _check_status(response: aiohttp.ClientResponse) -> None:
    if not response.ok:
        text = await response.text()
        raise Failure(f"{response.method} {response.url.path_qs}: {response.status} {text:.300}")


def _append_frame(number: int, append: Append) -> bytes:
    head = frames.AppendHead(append.stream, TIMEOUT_MS, idempotency_key=append.key)
    encoded = msgspec.msgpack.encode(head)
    payload = frames.HEAD_SIZE.pack(len(encoded)) + encoded + append.batch
    return frames.FRAME.pack(frames.SIZE_MIN + len(payload), number, frames.APPEND) + payload


async def _receive_frame(reader: asyncio.StreamReader) -> dict[str, Any]:
    size, _, _ = frames.FRAME.unpack(await reader.readexactly(frames.FRAME.size))
    return msgspec.msgpack.decode(await reader.readexactly(size - frames.SIZE_MIN))
