"""Bursts of large requests, which wait for their turns while some of their senders leave."""

from __future__ import annotations

import asyncio
import gzip
import json
from contextlib import suppress
from types import SimpleNamespace

from ..model import Content, require
from ..run import Run, eventually, operation

SENDERS = 12
PADDINGS = (0, 100_000, 600_000, 1_500_000)
"""Bytes of white space, which make a request large and leave its record small."""


@operation()
async def produce_burst(run: Run) -> None:
    """Append concurrently through all nodes. Each record is stored once, where its receipt says.

    Some bodies are converted by the node that receives them, and some do not announce their size.
    """
    partition, step = await run.partition(), len(run.steps)
    stored: list[tuple[SimpleNamespace, Content]] = []

    async def deliver(name: str) -> None:
        url = f"{run.cluster.url(run.node())}/v1/streams/{partition.name}/records"
        value, padding = (
            json.dumps({"sender": name}, separators=(",", ":")),
            " " * run.random.choice(PADDINGS),
        )
        if run.random.random() < 0.3:
            url, body = f"{url}?key_field=sender", f"[{value}{padding}]".encode()
        else:
            body = (json.dumps({"records": [{"key": name, "value": value}]}) + padding).encode()
        headers = {"Content-Type": "application/json", "Idempotency-Key": name}
        is_chunked = run.random.random() < 0.3 or None
        if len(body) > 1 << 20 or run.random.random() < 0.3:
            body, headers["Content-Encoding"] = gzip.compress(body, 1), "gzip"

        async def send() -> SimpleNamespace:
            async with run.http.post(
                url, data=body, headers=headers, chunked=is_chunked
            ) as response:
                require(response.status == 200, f"{url}: {await response.read()!r}")
                return SimpleNamespace(**await response.json())

        async def retry() -> None:
            stored.append((await send(), Content(name.encode(), value.encode())))

        if run.random.random() < 0.3:
            with suppress(TimeoutError):
                await asyncio.wait_for(eventually(send), run.random.uniform(0.001, 0.05))
        await eventually(retry)

    await asyncio.gather(*(deliver(f"burst-{step}-{number}") for number in range(SENDERS)))
    for receipt, content in sorted(stored, key=lambda each: each[0].first_offset):
        run.model.acknowledge(partition, [content], receipt)
