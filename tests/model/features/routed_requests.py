"""HTTP appends and transactions by a topic's name, which nodes route by key, and their retries."""

from __future__ import annotations

from typing import Any

from cute_logger.common.partitioners import PARTITIONERS, partition_of

from ..model import Content, expect, require
from ..run import Run, eventually, operation
from .streams import delete


@operation(weight=0.5)
async def route_by_key(run: Run) -> None:
    """Each key goes to its partition, and a retry after partitions are added stores nothing."""
    topic, partitioner = f"routed-{len(run.model.history)}", run.random.choice(PARTITIONERS)
    config: dict[str, Any] = {"segment.bytes": 16_384, "partitioner": partitioner}
    await run.create(topic, config, run.random.randint(1, 3))
    keys = [f"key-{number}" for number in run.random.sample(range(100), 5)]
    sent: list[tuple[str, dict[str, Any], str]] = []

    async def post(path: str, body: dict[str, Any], key: str) -> list[dict[str, Any]]:
        """Send a write to any node until it succeeds, and return the receipts of its batches."""
        responses = []

        async def send() -> None:
            url, headers = run.cluster.url(run.node()) + path, {"Idempotency-Key": key}
            async with run.http.post(url, json=body, headers=headers) as response:
                responses.append(await response.json())
            require(response.ok, f"{url}: {responses[-1]}")

        await eventually(send)
        return responses[-1].get("appends", responses[-1:])

    async def write(path: str, chosen: list[str]) -> None:
        name, partitions = f"{topic}-{len(sent)}", run.model.topic(topic)
        part = {"records": [{"key": key, "value": name} for key in chosen]}
        body = {"appends": [{"stream": topic, **part}]} if path == "/v1/tx" else part
        sent.append((path, body, name))
        receipts = await post(path, body, name)
        numbers = [partition_of(key.encode(), len(partitions), partitioner) for key in chosen]
        expected = [
            (f"{topic}@{at}" if partitions[1:] else topic, partitions[at].end, numbers.count(at))
            for at in sorted(set(numbers))
        ]
        got = [(each["stream"], each["first_offset"], each["count"]) for each in receipts]
        expect(f"receipts of {name}", got, expected)
        for at, receipt in zip(sorted(set(numbers)), receipts, strict=True):
            contents = [
                (partitions[at], Content(key.encode(), name.encode()))
                for key, number in zip(chosen, numbers, strict=True)
                if number == at
            ]
            run.model.write(contents, receipt["index"], receipt["timestamp"])

    for _ in range(2):
        await write(f"/v1/streams/{topic}/records", [run.random.choice(keys)])
        await write("/v1/tx", keys)
        count, after = len(run.model.topic(topic)) + 1, await run.applied_index()
        await run.log.alter_stream(topic, partitions=count)
        run.model.add_partitions(topic, count, config, after)
        for retry in sent:
            receipts = await post(*retry)
            require(all(each["duplicate"] for each in receipts), f"{retry[2]} is stored again")
    await delete(run, topic)
