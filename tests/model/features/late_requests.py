"""Requests that arrive after their calls have returned, when their names are in use again."""

from __future__ import annotations

from itertools import cycle

from cute_logger.client import AsyncClient
from cute_logger.testing.late_proxy import LateProxy

from ..run import DEADLINE_S, Run, operation

TOPIC = "rebuilt"
CONFIG = {"segment.bytes": 16_384}


@operation(weight=2)
async def rebuild_with_late_requests(run: Run) -> None:
    """Rebuild a stream, and then deliver all attempts again, also those from before failovers."""
    if not run.model.topic(TOPIC):
        await run.create(TOPIC, CONFIG)
    old = run.model.topic(TOPIC)
    await run.append(old[0], run.some(old[0]))
    async with (
        LateProxy(run.cluster.urls, run.random) as proxy,
        AsyncClient(proxy.url, timeout=DEADLINE_S / 2) as log,
    ):
        proxy.copies = run.notes.setdefault("late requests", proxy.copies)
        proxy.choose_fate = cycle(["hold", "pass", "lose response", "pass"]).__next__
        await log.alter_stream(TOPIC, {"segment.bytes": 32_768})
        await log.commit_offset("late", TOPIC, 0)
        await log.trim(TOPIC, 1)
        old[0].trim(1)
        await log.delete_stream(TOPIC)
        for partition in old:
            partition.allow_removals()
            partition.is_deleted = True

        await run.create(TOPIC, CONFIG)
        (new,) = run.model.topic(TOPIC)
        await run.append(new, run.some(new))
        for request in proxy.copies:
            await proxy.deliver(request)
