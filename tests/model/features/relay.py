"""Small HTTP appends, which a follower relays while its leader is killed or replaced."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from types import SimpleNamespace

from cute_logger.client import OutcomeUnknown

from ..model import Content, require
from ..run import Run, eventually, operation

SENDERS, APPENDS = 6, 3


@operation()
async def relay_through_failover(run: Run) -> None:
    """Each record is stored once, and is a duplicate only after an unknown outcome."""
    partition, step, leader = await run.partition(), len(run.steps), await run.leader()
    followers = [node for node in run.cluster.http if node != leader]
    stored: list[tuple[SimpleNamespace, Content]] = []
    has_begun = asyncio.Event()

    async def append(node: str, name: str, is_plain: bool) -> None:
        url, value = (
            f"{run.cluster.url(node)}/v1/streams/{partition.name}/records",
            f'{{"k":"{name}"}}',
        )
        body, kind = json.dumps({"records": [{"key": name, "value": value}]}), "json"
        if is_plain:
            url, body, kind = f"{url}?key_field=k", value, "x-ndjson"
        headers = {"Content-Type": f"application/{kind}", "Idempotency-Key": name}
        responses = []

        async def send() -> None:
            async with run.http.post(url, data=body, headers=headers) as response:
                responses.append(await response.json())
            require(response.ok, f"{url}: {responses[-1]}")

        await eventually(send)
        *problems, receipt = responses
        may_be_written = any(each["side_effect"] == "maybe" for each in problems)
        require(may_be_written or not receipt["duplicate"], f"{name} was sent twice: {responses}")
        run.counts["relayed appends with an unknown outcome"] += may_be_written
        stored.append((SimpleNamespace(**receipt), Content(name.encode(), value.encode())))
        has_begun.set()

    async def keep_appending(sender: int) -> None:
        for number in range(APPENDS):
            await append(followers[sender % 2], f"relay-{step}-{sender}-{number}", sender < 2)

    await run.read_metrics(leader)
    async with asyncio.TaskGroup() as tasks:
        for sender in range(SENDERS):
            tasks.create_task(keep_appending(sender))
        await has_begun.wait()
        if run.random.random() < 0.5:
            run.note(f"kill {leader}")
            run.kill(leader)
            run.cluster.start(leader)
        else:
            with suppress(OutcomeUnknown):  # on a busy machine another node may win
                await run.log.transfer_leadership(followers[0])
    await run.leader()
    for receipt, content in sorted(stored, key=lambda each: each[0].first_offset):
        run.model.acknowledge(partition, [content], receipt)
