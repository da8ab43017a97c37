"""The sweep of expired idempotency keys from a quiet stream."""

from __future__ import annotations

from cute_logger.client.api.backups import BackupCalls
from cute_logger.replication.state.sections import KeyRows, decode_section
from cute_logger.storage.folder import checkpoint

from ..model import expect, require
from ..run import Run, eventually, operation


@operation(weight=0.3)
async def reuse_a_swept_key(run: Run) -> None:
    """Wait until an expired key has left the checkpoint; a longer window must not revive it."""
    topic = f"quiet-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384}, 1)
    (partition,) = run.model.topic(topic)
    await run.append(partition, run.some(partition), idempotency_key="once")
    await run.log.alter_stream(topic, {"dedupe.window.ms": 1})

    async def is_swept() -> None:
        async with BackupCalls(run.log).held_checkpoint() as state:
            sections = map(decode_section, checkpoint.parse(state, "the checkpoint"))
        keyed = [each.stream for each in sections if isinstance(each, KeyRows)]
        require(topic not in keyed, f"{topic} keeps its expired key")

    await eventually(is_swept)
    await run.log.alter_stream(topic, {"dedupe.window.ms": 86_400_000})
    end = partition.end
    again = await run.append(partition, run.some(partition), idempotency_key="once")
    expect("offset of an append with a swept key", again.first_offset, end)
