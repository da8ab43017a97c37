"""Appends and transactions, by the Python client and over HTTP."""

from __future__ import annotations

import asyncio
import base64
import json
from types import SimpleNamespace
from typing import Any

import msgpack

from cute_logger.client import Client, Record, TxAppend, TxCommit
from cute_logger.common.headers import pairs_to_json

from ..contents import stamped
from ..model import Content, each_to, expect, require
from ..run import DEADLINE_S, Run, eventually, operation


@operation(weight=8, is_retried=True)
async def produce(run: Run) -> None:
    partition = await run.partition()
    compression = run.random.choice([None, None, "zstd", "lz4"])
    await run.append(partition, run.some(partition), compression=compression)


@operation(weight=4, is_retried=True)
async def fill_segments(run: Run) -> None:
    partition = await run.partition()
    for _ in range(run.random.randint(2, 8)):
        filler = run.contents.filler(run.random, partition, 7_000)
        await run.append(partition, [filler, *run.some(partition)[:3]])


@operation(weight=2, is_retried=True)
async def produce_twice(run: Run) -> None:
    """Append with an idempotency key, then resend one such append and expect a duplicate."""
    partition, key = await run.partition(), f"step-{len(run.steps)}"
    contents = run.some(partition)
    receipt = await run.append(partition, contents, idempotency_key=key)
    sent = run.notes.setdefault("idempotent appends", [])
    sent.append((partition, contents, key, receipt.first_offset))
    partition, contents, key, offset = run.random.choice([e for e in sent if not e[0].is_deleted])
    records = [content.record() for content in contents]
    again = await run.log.produce(partition.name, records, idempotency_key=key)
    expect(f"repeat of {key}", (again.duplicate, again.first_offset), (True, offset))


@operation(weight=2, is_retried=True)
async def produce_blocking(run: Run) -> None:
    """Append with the blocking `Client`, often enough that it sends from the calling thread."""
    partition = await run.partition()
    log = Client(run.cluster.urls, timeout=DEADLINE_S / 2)
    try:
        for _ in range(6):
            contents = run.some(partition)[:3]
            records = [content.record() for content in contents]
            receipt = await asyncio.to_thread(log.produce, partition.name, records)
            run.model.acknowledge(partition, contents, receipt)
        run.log._caller.session.advance(log.session_token)
    finally:
        await asyncio.to_thread(log.close)


@operation(weight=2, is_retried=True)
async def produce_batching(run: Run) -> None:
    partition = await run.partition()
    contents = [stamped(run.random, content) for content in run.some(partition)]
    async with run.log.producer(partition.name, batch_records=4) as producer:
        sent = [await producer.send(content.record()) for content in contents]
    offsets = [await future for future in sent]
    expect("offsets", offsets, list(range(partition.end, partition.end + len(contents))))
    run.model.write(each_to(partition, contents))


@operation(weight=2, is_retried=True)
async def produce_json(run: Run) -> None:
    """Append a JSON value by `produce`, `transact` and a producer, and check that it decodes."""
    partition = await run.partition()
    key = run.random.choice(run.contents.keys)
    value = run.random.choice([None, 'é\0"', 2**70, [], [0.5, {"": None}]])
    data = json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    content = stamped(run.random, Content(key, data))
    options = {"key": key, "timestamp": content.timestamp}
    receipt = await run.log.produce(partition.name, json=value, **options)
    run.model.acknowledge(partition, [content], receipt)
    done = await run.log.transact([TxAppend(partition.name, Record.with_json(value, **options))])
    run.model.acknowledge(partition, [content], done.appends[0])
    async with run.log.producer(partition.name) as producer:
        sent = await producer.send(json=value, **options)
    expect("offset", await sent, partition.end)
    run.model.write(each_to(partition, [content]))
    expect("decoded value", content.record().json(), value)


@operation(weight=3)
async def produce_over_http(run: Run) -> None:
    """Append JSON or msgpack over HTTP to any node, and retry while the error is retryable."""
    partition, node = await run.partition(), run.node()
    contents = run.some(partition)
    headers = {"Idempotency-Key": f"step-{len(run.steps)}"}
    if run.random.random() < 0.5:
        unset = dict.fromkeys(
            run.random.sample(["key_b64", "headers", "header_list", "timestamp"], 2)
        )
        body = {"json": {"records": [unset | json_of(content) for content in contents]}}
    else:
        records = [_fields_of(each) | {"key": each.key, "value": each.value} for each in contents]
        body = {"data": msgpack.packb({"records": records})}
        headers["Content-Type"] = "application/msgpack"
    url = f"{run.cluster.url(node)}/v1/streams/{partition.name}/records"

    async def send() -> None:
        async with run.http.post(url, headers=headers | JSON, **body) as response:
            result = await response.json(content_type=None)
        require(not result.get("retryable"), f"append at {node}: {result}")
        results.append(result)

    results: list[dict[str, Any]] = []
    await eventually(send)
    require("first_offset" in results[0], f"append at {node}: {results[0]}")
    run.model.acknowledge(partition, contents, SimpleNamespace(**results[0]))


JSON = {"Accept": "application/json"}


def json_of(content: Content) -> dict[str, Any]:
    """Return a record in the form that HTTP and `cute import` accept."""
    fields = _fields_of(content) | {"value": None}
    for name, data in (("key", content.key), ("value", content.value)):
        try:
            fields |= {} if data is None else {name: data.decode()}
        except UnicodeDecodeError:
            fields.pop(name, None)
            fields[f"{name}_b64"] = base64.b64encode(data).decode()
    return fields


def _fields_of(content: Content) -> dict[str, Any]:
    fields = {} if content.timestamp is None else {"timestamp": content.timestamp}
    if content.headers is not None:
        return fields | {"headers": dict(content.headers)}
    return fields | {"header_list": pairs_to_json(content.pairs)}


@operation(weight=3, is_retried=True)
async def transact(run: Run) -> None:
    """Append to several streams, perhaps twice to one, and commit an offset."""
    partitions = [await run.partition() for _ in range(run.random.randint(1, 3))]
    parts = [(partition, run.some(partition)) for partition in partitions]
    read = await run.partition()
    offset = run.random.randint(0, read.end)
    receipt = await run.log.transact(
        [TxAppend(partition.name, [each.record() for each in some]) for partition, some in parts],
        [TxCommit("billing", read.name, offset)],
    )
    for (partition, contents), part in zip(parts, receipt.appends, strict=True):
        run.model.acknowledge(partition, contents, part)
    read.offsets["billing"] = offset
