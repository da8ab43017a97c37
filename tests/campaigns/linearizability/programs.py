"""Programs that make random calls with the public client, and record their results."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from cute_logger.client import (
    AsyncClient,
    Client,
    ClusterUnreachable,
    ConditionFailed,
    OutcomeUnknown,
    Record,
    Refused,
    StreamInfo,
    Throttled,
    Unavailable,
)

from .history import OK, UNAVAILABLE, UNKNOWN, Call, History, now
from .proxy import Proxy

WRITES: Final = {
    "produce": 24,
    "create_stream": 4,
    "delete_stream": 3,
    "alter_stream": 5,
    "trim": 5,
    "commit_offset": 8,
    "delete_group": 3,
    "create_index": 5,
    "drop_index": 3,
}
READS: Final = {"read_page": 12, "stream": 5, "committed_offset": 8, "indexes": 5}
CONCURRENT_READS: Final = {"get": 3, "read": 3}
OPERATIONS: Final = WRITES | READS | CONCURRENT_READS
"""The weight of each operation. Its name is that of the client's method."""
CONCURRENT_MAX: Final = 5
"""Most reads that an `AsyncClient` starts in one iteration of the event loop."""
TIMEOUT_S: Final = 20.0
SHORT_TIMEOUT_S: Final = 0.5
"""The timeout of a tenth of the calls, so that faults leave some outcomes unknown."""
SIZE_LIMIT: Final = "max.message.bytes"
LARGE_RECORD_BYTES: Final = 3000
INDEX: Final = "lookup"


class Program:
    """Makes one call at a time, or several small reads at once. No read names a consistency.

    Each stream has one group, of the same name, and one index.
    """

    def __init__(self, number: int, client: AsyncClient | Client, proxy: Proxy, seed: int) -> None:
        self.proxy = proxy
        self._number = number
        self._client = client
        self._random = Random(f"{seed} program {number}")
        self._keys = (f"{number}.{serial}" for serial in count())

    async def run(self, histories: Mapping[str, History], rate: float, stop: asyncio.Event) -> None:
        """Make at most about `rate` calls a second on the streams of `histories`."""
        while not stop.is_set():
            await asyncio.sleep(self._random.expovariate(rate))
            stream = self._random.choice([*histories])
            calls = histories[stream].calls
            [operation] = self._random.choices([*OPERATIONS], [*OPERATIONS.values()])
            if calls and calls[-1].outcome == "unknown_stream" and self._chance(0.6):
                operation = "create_stream"
            if operation in CONCURRENT_READS and isinstance(self._client, AsyncClient):
                await self._read_concurrently(histories)
            else:
                await self._call_at_random(stream, operation, calls)

    async def _read_concurrently(self, histories: Mapping[str, History]) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._random.randint(2, CONCURRENT_MAX)):
                stream = self._random.choice([*histories])
                operation = self._random.choice([*CONCURRENT_READS])
                tasks.create_task(self._call_at_random(stream, operation, histories[stream].calls))

    async def _call_at_random(self, stream: str, operation: str, calls: list[Call]) -> None:
        arguments = self._choose_arguments(operation, calls)
        timeout_s = SHORT_TIMEOUT_S if self._chance(0.1) else TIMEOUT_S
        calls.append(await self.call(stream, operation, arguments, timeout_s))

    async def call(
        self, stream: str, operation: str, arguments: dict[str, Any], timeout_s: float
    ) -> Call:
        call = Call(self._number, operation, arguments)
        self.proxy.attempts = call.attempts
        perform = getattr(_Operations(self._client, stream, timeout_s), operation)
        try:
            call.result = await perform(**arguments) or {}
            call.outcome = OK
        except (OutcomeUnknown, Refused) as error:
            call.outcome = _outcome_of(error)
            call.detail = error.detail
            if isinstance(error, ConditionFailed) and error.actual >= 0:
                call.result = {"high_watermark": error.actual}
        call.end = now()
        if call.outcome == UNKNOWN:
            await self.proxy.read_sent_requests()
        return call

    def _choose_arguments(self, operation: str, earlier: list[Call]) -> dict[str, Any]:
        """Return arguments near the state that earlier calls reported, so that most succeed."""
        random = self._random
        end = _last_reported(earlier, "high_watermark") or 0
        offset = max(0, end + random.randint(-5, 1))
        stream_id = _last_reported(earlier[:-5], "stream_id") if self._chance(0.25) else None
        match operation:
            case "produce":
                return {
                    "keys": [next(self._keys) for _ in range(random.randint(1, 3))],
                    "record_bytes": LARGE_RECORD_BYTES if self._chance(0.15) else 20,
                    "is_keyed": self._chance(0.25),
                    "if_offset": random.choice([end, end, offset]) if self._chance(0.35) else None,
                    "stream_id": stream_id,
                }
            case "create_stream":
                return {"size_limit": LARGE_RECORD_BYTES + random.choice([-1000, 1000])}
            case "alter_stream":
                return {"size_limit": LARGE_RECORD_BYTES + random.randint(-1000, 1000)}
            case "trim" | "commit_offset":
                return {"offset": offset, "stream_id": stream_id}
            case "create_index":
                return {"on": f"header:{random.choice('abcd')}", "replace": self._chance(0.4)}
            case "read_page" if self._chance(0.3):
                return {"offset": offset}
            case "read":
                return {"offset": offset, "limit": random.randint(1, 8)}
            case "get":
                keys = [key for call in earlier for key in call.arguments.get("keys", ())]
                return {"key": random.choice(keys[-3:] or ["none"])}
        return {}

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability


class _Operations:
    """The operations on one stream. Each returns what its response shows of the state."""

    def __init__(self, client: AsyncClient | Client, stream: str, timeout_s: float) -> None:
        self._client = client
        self._name = stream
        self._timeout_s = timeout_s

    async def produce(
        self, keys: list[str], record_bytes: int, is_keyed: bool, **conditions: Any
    ) -> dict[str, Any]:
        records = [Record(b"x" * (record_bytes - len(key)), key=key.encode()) for key in keys]
        key = keys[0] if is_keyed else None
        receipt = await self._call("produce", records, idempotency_key=key, **conditions)
        return {"stream_id": receipt.stream_id, "high_watermark": receipt.first_offset + len(keys)}

    async def create_stream(self, size_limit: int) -> dict[str, Any]:
        return _describe(await self._call("create_stream", {SIZE_LIMIT: size_limit}))

    async def delete_stream(self) -> None:
        await self._call("delete_stream")

    async def alter_stream(self, size_limit: int) -> dict[str, Any]:
        return _describe(await self._call("alter_stream", {SIZE_LIMIT: size_limit}))

    async def trim(self, offset: int, stream_id: str | None) -> dict[str, Any]:
        return {"log_start": await self._call("trim", offset, stream_id=stream_id)}

    async def commit_offset(self, offset: int, stream_id: str | None) -> dict[str, Any]:
        receipt = await self._call("commit_offset", self._name, offset, stream_id=stream_id)
        return {"committed": receipt.offset, "high_watermark": receipt.high_watermark}

    async def delete_group(self) -> None:
        await self._call("delete_group")

    async def create_index(self, on: str, replace: bool) -> dict[str, Any]:
        index = await self._call("create_index", INDEX, on, replace=replace)
        return {"index_on": index.on}

    async def drop_index(self) -> None:
        await self._call("drop_index", INDEX)

    async def read_page(self, offset: int | None = None) -> dict[str, Any]:
        page = await self._call("read_page", offset)
        return {
            "stream_id": page.stream_id,
            "log_start": page.log_start_offset,
            "high_watermark": page.high_watermark,
            "keys": [record.key.decode() for record in page.records],
        }

    async def read(self, offset: int, limit: int) -> dict[str, Any]:
        records = await self._call("read", offset, limit=limit)
        return {"keys": [record.key.decode() for record in records]}

    async def get(self, key: str) -> dict[str, Any]:
        return {"found_at": (await self._call("get", key)).offset}

    async def stream(self) -> dict[str, Any]:
        return _describe(await self._call("stream"))

    async def committed_offset(self) -> dict[str, Any]:
        offset = await self._call("committed_offset", self._name)
        return {"committed": -1 if offset is None else offset}

    async def indexes(self) -> dict[str, Any]:
        indexes = await self._call("indexes")
        return {"index_on": " ".join(index.on for index in indexes)}

    async def _call(self, method: str, *arguments: Any, **options: Any) -> Any:
        bound = getattr(self._client, method)
        call = partial(bound, self._name, *arguments, timeout=self._timeout_s, **options)
        return await (asyncio.to_thread(call) if isinstance(self._client, Client) else call())


def _describe(info: StreamInfo) -> dict[str, Any]:
    return {
        "stream_id": info.id,
        "log_start": info.log_start_offset,
        "high_watermark": info.high_watermark,
        "size_limit": info.config[SIZE_LIMIT],
    }


def _outcome_of(error: OutcomeUnknown | Refused) -> str:
    if isinstance(error, OutcomeUnknown):
        return UNKNOWN
    if isinstance(error, Unavailable | ClusterUnreachable | Throttled):
        return UNAVAILABLE
    return type(error).code


def _last_reported(calls: list[Call], name: str) -> Any:
    return next((call.result[name] for call in reversed(calls) if name in call.result), None)
