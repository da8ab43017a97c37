"""Appends that are compressed for a slow link, at any node."""

from __future__ import annotations

import gzip

from cute_logger import AsyncClient
from cute_logger.client.internal import caller_of
from cute_logger.client.transport.calls.compression import BodyCompression
from support.slow_proxy import SlowProxy
from support.waiting import DEADLINE_S

from ..run import Run, operation


@operation()
async def append_over_a_slow_link(run: Run) -> None:
    partition = await run.partition()
    contents = [run.contents.filler(run.random, partition, 300) for _ in range(20)]
    async with (
        SlowProxy(("127.0.0.1", run.cluster.http[run.node()]), 20_000) as link,
        AsyncClient(link.url, timeout=DEADLINE_S) as log,
    ):
        caller_of(log).compression = BodyCompression("gzip", gzip.compress)
        records = [content.record() for content in contents]
        key = f"slow-link-{run.random.getrandbits(64)}"
        receipt = await log.produce(partition.name, records, idempotency_key=key)
    run.model.acknowledge(partition, contents, receipt)
