"""The Python client in a cancelled scope of anyio, and in a clone of its process."""

from __future__ import annotations

from copy import deepcopy
from unittest.mock import patch

import anyio

from cute_logger.client.aio import cancellation

from ..contents import stamped
from ..model import Content, each_to
from ..run import DEADLINE_S, Run, operation


@operation(is_retried=True)
async def produce_in_cancelled_scope(run: Run) -> None:
    partition = await run.partition()
    contents = [stamped(run.random, content) for content in run.some(partition)]
    with patch.object(cancellation, "GRACE_S", DEADLINE_S), anyio.CancelScope() as scope:
        async with run.log.producer(partition.name, linger_ms=60_000) as producer:
            await producer.send_many([content.record() for content in contents])
            scope.cancel()
            await anyio.sleep_forever()
    run.model.write(each_to(partition, contents))


@operation()
async def produce_from_clones(run: Run) -> None:
    partition = await run.partition()
    key = run.random.choice(run.contents.keys)

    async def append(value: bytes) -> None:
        content = stamped(run.random, Content(key, value))
        receipt = await run.log.produce(partition.name, content.record())
        run.model.acknowledge(partition, [content], receipt)

    await append(b"before the snapshot")
    snapshot = deepcopy(run.log._pool._free)
    await append(b"first clone")
    run.log._pool._free = snapshot
    await append(b"second clone")
