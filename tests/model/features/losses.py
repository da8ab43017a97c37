"""Losses that must reach the caller as errors, and appends that are refused to prevent one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from cute_logger.client import Gap, InvalidRequest

from ..model import Content, Difference, expect
from ..run import Run, operation
from .streams import delete

DAY_S = 86_400


@contextmanager
def _raising(what: str, kind: type[Exception]) -> Iterator[None]:
    try:
        yield
    except kind:
        return
    raise Difference(f"{what} has not raised {kind.__name__}")


@operation(weight=0.5)
async def report_losses(run: Run) -> None:
    """Refuse a late job; then trim the first record of groups that began on the empty stream."""
    name = f"losing-{len(run.model.history)}"
    await run.create(name, {"segment.bytes": 16_384, "retention.ms": DAY_S * 1000})
    (partition,) = run.model.topic(name)

    async def run_group(kind: str) -> list[object]:
        async with getattr(run.log, kind)(name, group=f"{name}-{kind}", until_empty=True) as loop:
            return [item async for item in loop]

    async with run.log.producer(name) as producer:
        await producer.send(b"late", delay=2 * DAY_S)
        with _raising("the flush of a job beyond retention", InvalidRequest):
            await producer.flush()
    for kind in "consume", "work":
        expect(f"{kind} of an empty stream", await run_group(kind), [])
    await run.append(partition, [Content(b"key", b"lost")])
    await run.log.trim(name, 1)
    partition.trim(1)
    with _raising("a consumer of a trimmed record", Gap):
        await run_group("consume")
    with _raising("a worker of a trimmed job", Gap):
        await run_group("work")
    await delete(run, name)
