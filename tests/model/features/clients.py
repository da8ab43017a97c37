"""The table of clients and the counts of refusals: each request counts once over all nodes."""

from __future__ import annotations

import json
from collections import Counter
from types import SimpleNamespace

from support.activity import refusals_in

from ..model import Content, expect, require
from ..run import Run, eventually, operation

NEVER_REACHED = 2**40


@operation()
async def count_client(run: Run) -> None:
    """Send one append to each node, and one whose condition fails."""
    partition, name = await run.partition(), f"client-{len(run.steps)}"
    topic = partition.name.partition("@")[0]
    statuses = Counter[int]()

    async def append(node: str, key: str, status: int, **fields: object) -> SimpleNamespace:
        url = f"{run.cluster.url(node)}/v1/streams/{partition.name}/records"
        body = {"records": [{"key": key, "value": "{}"}], **fields}
        headers = {"User-Agent": name, "Idempotency-Key": key}
        responses = []

        async def send() -> None:
            async with run.http.post(url, json=body, headers=headers) as response:
                responses.append(await response.json())
            statuses[response.status] += 1
            require(response.status == status, f"{url}: {responses[-1]}")

        await eventually(send)
        return SimpleNamespace(**responses[-1])

    async def check_rows() -> None:
        report = json.loads(await run.cute("clients", topic, "--json"))
        expect("missed nodes", report["missed"], [])
        rows = [row for row in report["clients"] if row["client"] == name]
        served = statuses.total() - statuses[503]
        found = [(row["stream"], row["access"], row["requests"], row["errors"]) for row in rows]
        expect(f"rows of {name}", found, [(topic, "write", served, served - statuses[200])])

    await run.leader()
    before = await _failed_conditions(run, topic)
    for node in run.cluster.http:
        key = f"{name}-{node}"
        receipt = await append(node, key, 200)
        run.model.acknowledge(partition, [Content(key.encode(), b"{}")], receipt)
        await append(node, f"{key}-refused", 412, **{"if": {"offset": NEVER_REACHED}})
    expect("refusals", await _failed_conditions(run, topic) - before, statuses[412])
    await eventually(check_rows)


async def _failed_conditions(run: Run, topic: str) -> int:
    count = 0
    for url in run.cluster.urls:
        async with run.http.get(f"{url}/metrics") as response:
            count += refusals_in(await response.text())[topic, "condition_failed"]
    return count
