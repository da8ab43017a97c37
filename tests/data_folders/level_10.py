"""The data that 0.17.0 added: a partitioner, added partitions, the time of a trim, removed
tombstones, a group that has missed some, and a finished and an unfinished restore of a stream.

The folders of the releases from 0.17.0 on include each twice, told apart by a number: in the
checkpoint, and only in the log.
"""

from __future__ import annotations

from typing import Final

import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend
from cute_logger.commands.backup.restore_stream import StreamRestore
from cute_logger.common.partitioners import partition_of
from cute_logger.replication.model.restores import (
    PartitionOutline,
    Piece,
    SavedBatch,
    SavedGap,
    SavedJob,
    SavedKey,
    SavedMarks,
    SavedPosition,
    SavedQueue,
    StreamOutline,
)
from cute_logger.storage.batches.codec import CODEC_NONE
from cute_logger.storage.batches.record import encode_rows
from support.waiting import until

TIME_MS: Final = 1_700_000_000_000
KEYS: Final = [
    next(key for key in "abcdefgh" if partition_of(key.encode(), 2, "crc32") == at)
    for at in range(2)
]
"""A key of each of two partitions."""
SPLIT: Final = [Record("split", key) for key in KEYS]
OUTLINE: Final = StreamOutline(
    "source", {"cleanup.policy": "compact"}, [PartitionOutline(5, 7, tombstones_from=6)]
)
ROWS: Final = [(key, b"restored", {}, TIME_MS) for key in (b"a", b"b")]
PIECE: Final = Piece(
    batches=[SavedBatch(0, 5, 2, 2, 5, TIME_MS, CODEC_NONE, encode_rows(ROWS))],
    keys=[SavedKey(0, "saved", 5, 2, TIME_MS, b"digest", age_ms=0)],
    positions=[SavedPosition(0, "late", 5, missed=SavedGap(5, 6))],
    queues=[SavedQueue(0, "saved", read_to=7, jobs=[SavedJob(6, attempts=1)])],
    marks=[SavedMarks(0, dismissed=[5])],
)


async def fill(client: AsyncClient, number: int) -> None:
    """Write the data into streams whose names end in `number`."""
    grown = f"grown-{number}"
    await client.create_stream(grown, {"partitioner": "crc32"})
    await client.produce(grown, "before", key=KEYS[1], idempotency_key="once")
    await client.alter_stream(grown, partitions=2)
    await client.transact([TxAppend(grown, SPLIT)], idempotency_key=grown)

    await client.produce(f"cut-{number}", [Record("x", timestamp=TIME_MS)] * 2, create=True)
    await client.trim(f"cut-{number}", 1)
    await remove_tombstone(client, f"erased-{number}")

    await (await stage(client, f"restored-{number}")).publish()
    await stage(client, f"staged-{number}")


async def remove_tombstone(client: AsyncClient, name: str) -> None:
    config = {"cleanup.policy": "compact", "delete.retention.ms": 0, "segment.ms": 0}
    await client.create_stream(name, config)
    # The first record keeps later compactions from moving the log start.
    await client.produce(name, [Record("x", "kept"), Record(None, "deleted")])

    async def is_removed() -> bool:
        await client.produce(name, "x", key="other")  # its append seals the tombstone's segment
        return (await client.stream(name)).tombstones_from == 2

    await until(is_removed, "the tombstone's removal")


async def stage(client: AsyncClient, name: str) -> StreamRestore:
    restore = StreamRestore(client, name, OUTLINE)
    await restore.begin()
    await restore.stage(iter([PIECE]))
    return restore


async def check(client: AsyncClient, number: int) -> None:
    """Check that the node has what `fill` wrote, and finish the restore."""
    grown = f"grown-{number}"
    retry = await client.produce(grown, "before", key=KEYS[1], idempotency_key="once")
    assert (retry.stream, retry.duplicate) == (f"{grown}@0", True)
    split = await client.transact([TxAppend(grown, SPLIT)], idempotency_key=grown)
    assert split.duplicate
    assert [each.stream for each in split.appends] == [f"{grown}@0", f"{grown}@1"]

    assert (await client.stream(f"cut-{number}")).trimmed_until == TIME_MS + 1
    assert (await client.stream(f"erased-{number}")).tombstones_from == 2

    assert (await StreamRestore(client, f"restored-{number}", OUTLINE).begin()).is_published
    resumed = StreamRestore(client, f"staged-{number}", OUTLINE)
    assert (await resumed.begin()).ends == [7]
    await resumed.publish()
    restored = await client.read(f"staged-{number}")
    assert [(each.offset, each.key) for each in restored] == [(5, b"a"), (6, b"b")]

    name = f"restored-{number}"
    assert (await client.idempotency_receipt(name, "saved")).first_offset == 5
    assert [(job.offset, job.attempts) for job in await client.jobs(name, "saved")] == [(6, 1)]
    with pytest.raises(Gap):
        await client.lease("late", name)
