"""Subscriptions at a learner with `keep_readers`."""

from __future__ import annotations

from contextlib import aclosing
from unittest.mock import patch

from cute_logger.client import AsyncClient
from cute_logger.client.internal import caller_of
from cute_logger.testing.cluster import HOST

from ..model import expect
from ..run import DEADLINE_S, Run, eventually, operation


@operation(weight=0.2)
async def read_at_a_learner_that_keeps_readers(run: Run) -> None:
    """Check that tails get each record once, while their node restarts and changes its role."""
    await run.create(f"kept-{len(run.steps)}", {"segment.bytes": 16_384})
    partition = run.model.partitions[-1]
    node = run.node()
    run.note(node)
    url, address = run.cluster.url(node), f"{HOST}:{run.cluster.raft[node]}"
    await run.log.add_member(node, address, "learner")
    index = await run.applied_index()
    async with (
        AsyncClient([url, *run.cluster.urls], timeout=DEADLINE_S / 2) as log,
        aclosing(log.tail(partition.name, 0, after=index)) as pushed,
        aclosing(log.tail_log(partition.name, index)) as polled,
    ):

        async def append_and_read() -> None:
            start = partition.end
            await run.append(partition, run.some(partition)[:3])
            for tail in pushed, polled:
                for offset in range(start, partition.end):
                    expect("the next offset of a tail", (await anext(tail)).offset, offset)

        async def expect_learner(expected: str | None) -> None:
            await caller_of(log).fetch_cluster_view(url, DEADLINE_S)
            expect("the learner that keeps them", caller_of(log)._site.learner_url, expected)

        await append_and_read()
        await run.read_metrics(node)
        run.kill(node)
        await append_and_read()
        with patch.dict("os.environ", CUTE_KEEP_READERS="true"):
            run.cluster.start(node)
        await run.leader()
        await eventually(lambda: expect_learner(url))
        await append_and_read()
        await run.log.add_member(node, address, "voter")
        await eventually(lambda: expect_learner(None))
        await append_and_read()
