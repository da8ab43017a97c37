"""A backup's hold, which keeps a checkpoint's segments on disk while they are copied."""

from __future__ import annotations

from cute_logger.client.api.backups import BackupCalls
from cute_logger.storage.folder import checkpoint
from support.checkpoints import log_states

from ..model import require
from ..run import Run, operation
from .streams import delete_stream, trim


@operation(weight=0.5)
async def remove_during_a_copy(run: Run) -> None:
    """Check that held segments stay readable and unchanged after a trim and a stream deletion."""
    calls = BackupCalls(run.log)
    async with calls.held_checkpoint() as state:
        before = await _segments(calls, state)
        for remove in (trim, delete_stream):
            await remove(run)
            # The holder writes a checkpoint for this, and then removes what is not held.
            await calls._fetch_checkpoint(None, calls._holder)
        require(await _segments(calls, state) == before, "held segments have changed")


async def _segments(calls: BackupCalls, state: bytes) -> list[bytes]:
    return [
        await calls.segment(stream, *name, position, min(size - position, 1 << 20))
        for stream, log in log_states(checkpoint.parse(state, "the checkpoint")).items()
        for name, (_, size) in zip(log.names(), log.segments, strict=True)
        for position in range(0, size, 1 << 20)
    ]
