"""A member whose memory limit is too small for the state."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from unittest.mock import patch

from cute_logger import LimitReached, MembershipConflict
from cute_logger.testing.cluster import HOST

from ..model import Difference, expect
from ..run import Run, eventually, operation

BALLAST = "memory-ballast"
PARTITIONS = 32
"""Number of partitions whose counted size exceeds what a limit of 1 MiB admits."""


@operation(weight=0.2)
async def run_out_of_memory(run: Run) -> None:
    """Check that refused growth leaves no trace, and that duplicates and other appends continue.

    As a learner, the same member causes no refusals, and is not promoted.
    """
    partition = await run.partition()
    key = f"memory-{len(run.steps)}"
    contents = run.some(partition)
    records = [content.record() for content in contents]
    first = await run.append(partition, contents, idempotency_key=key)
    await run.log.create_stream(BALLAST, partitions=PARTITIONS)
    node = run.node()
    await _restart(run, node, "1MiB")
    await eventually(partial(_expect_exhausted, run, True))
    await eventually(partial(_expect_refused_group, run))

    await _expect_refusal(run.log.create_stream(key))
    await _expect_refusal(run.log.commit_offset(key, partition.name, partition.end))
    await _expect_refusal(run.log.produce(partition.name, records, idempotency_key=f"{key}-new"))
    again = await run.log.produce(partition.name, records, idempotency_key=key)
    expect("offset of a duplicate", again.first_offset, first.first_offset)
    await run.append(partition, run.some(partition))

    await _set_role(run, node, "learner")
    await run.append(partition, run.some(partition), idempotency_key=f"{key}-learner")
    await _expect_refused_promotion(run, node)
    await run.log.delete_stream(BALLAST)

    await _restart(run, node, "auto")
    await eventually(partial(_expect_exhausted, run, False))
    await _set_role(run, node, "voter")
    await run.append(partition, run.some(partition), idempotency_key=f"{key}-new")


async def _set_role(run: Run, node: str, role: str) -> None:
    await run.log.add_member(node, f"{HOST}:{run.cluster.raft[node]}", role)


async def _expect_refused_promotion(run: Run, node: str) -> None:
    try:
        await _set_role(run, node, "voter")
    except MembershipConflict as refusal:
        expect("the promotion is refused for memory", "memory_limit" in str(refusal), True)
    else:
        raise Difference(f"expected {node} to stay a learner, but it was promoted")


async def _restart(run: Run, node: str, memory_limit: str) -> None:
    run.note(f"{node} with {memory_limit}")
    await run.read_metrics(node)
    run.kill(node)
    with patch.dict("os.environ", CUTE_MEMORY_LIMIT=memory_limit):
        run.cluster.start(node)
    await run.leader()


async def _expect_exhausted(run: Run, expected: bool) -> None:
    for url in run.cluster.urls:
        async with run.http.get(f"{url}/v1/cluster") as response:
            limits = (await response.json())["limits"]
        reached = [limit["name"] for limit in limits if limit["used"] >= limit["limit"]]
        expect(f"{url}: memory is exhausted", "memory" in reached, expected)


async def _expect_refused_group(run: Run) -> None:
    """Probe the leader's admission, which notices exhaustion only at its next poll."""
    try:
        await _expect_refusal(run.log.commit_offset(BALLAST, f"{BALLAST}@0", 0))
    except Difference:
        await run.log.delete_group(BALLAST)
        raise


async def _expect_refusal(call: Awaitable[object]) -> None:
    try:
        result = await call
    except LimitReached as refusal:
        expect("the limit that refuses", refusal.facts["limit"], "memory")
    else:
        raise Difference(f"expected a refusal for lack of memory, got {result}")
