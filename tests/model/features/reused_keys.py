"""Rebuilds that reuse the idempotency keys of their transactions."""

from __future__ import annotations

from functools import partial

from cute_logger.client import CuteError, TxAppend, TxCommit

from ..model import Difference, expect
from ..run import Run, operation
from .streams import delete

TOPIC = "derived"
CONFIG = {"segment.bytes": 16_384}


@operation()
async def rebuild_with_reused_keys(run: Run) -> None:
    """Undo a transaction in each way: its key must then be refused, and a new key must work."""
    if not run.model.topic(TOPIC):
        await run.create(TOPIC, CONFIG)
    source = await run.partition(lambda each: each.topic != TOPIC)
    await run.append(source, run.some(source))

    async def recreate() -> None:
        await delete(run, TOPIC)
        await run.create(TOPIC, CONFIG)

    async def rewind() -> None:
        offset = run.random.randrange(source.end)
        await run.log.commit_offset("billing", source.name, offset)
        source.offsets["billing"] = offset

    for undo in run.random.sample([recreate, rewind], 2):
        target = run.model.topic(TOPIC)[0]
        contents = run.some(target)
        key = run.random.choice(["", "order-", "lease-1-"]) + run.random.randbytes(16).hex()
        send = partial(
            run.log.transact,
            [TxAppend(target.name, [each.record() for each in contents])],
            [TxCommit("billing", source.name, source.end)],
            idempotency_key=key,
        )
        first = await send()
        run.model.acknowledge(target, contents, first.appends[0])
        source.offsets["billing"] = source.end
        expect("index of a retry", (await send()).index, first.index)
        await undo()
        try:
            await send()
        except CuteError as refusal:
            if "receipt" not in refusal.facts:  # after a slow attempt, OutcomeUnknown has it
                raise
            expect("index in the refusal", refusal.facts["receipt"]["index"], first.index)
        else:
            raise Difference(f"key {key} got a receipt for work that `{undo.__name__}` has undone")
