"""`cute import --lost` on a compacted topic whose timestamps are in no order.

The rule: a key that was written since the restore keeps that value, and every other key gets its
last value from before the restore.
"""

from __future__ import annotations

import json
import time
from random import Random

from cute_logger.client import AsyncClient
from cute_logger.common.partitioners import partition_of

from ..model import Content, expect, require
from ..run import DEADLINE_S, Run, eventually, operation
from .backups import restore_to_spare
from .history_faults import Volume

CONFIG = {"cleanup.policy": "compact", "segment.bytes": 16_384, "max.compaction.lag.ms": 100}
KEYS = [b"meter-%d" % number for number in range(24)]


def _contents(random: Random, keys: list[bytes], label: bytes) -> list[Content]:
    """Return a value or a tombstone for each key, with times from the last hour."""
    now_ms = int(time.time() * 1000)
    return [
        Content(
            key,
            None if random.random() < 0.15 else b"%s %d" % (label, number),
            timestamp=now_ms - random.randrange(3_600_000),
        )
        for number, key in enumerate(keys)
    ]


async def _append(volume: Volume, contents: list[Content]) -> None:
    count = len(volume.partitions)
    for partition in volume.partitions:
        if own := [each for each in contents if partition_of(each.key, count) == partition.number]:
            await volume.run.append(partition, own)


@operation(weight=0.3)
async def import_lost_keys(run: Run) -> None:
    """Lose values that compaction has let replace the backup's before history saw those."""
    volume, random = Volume(run), run.random
    topic, backups = f"{volume.prefix}table", volume.folder / "backups"
    await run.create(topic, CONFIG, random.randint(2, 3))
    volume.partitions = run.model.topic(topic)
    kept = _contents(random, KEYS, b"kept")
    lost = _contents(random, KEYS[8:] + random.choices(KEYS, k=8), b"lost")
    newer = _contents(random, random.sample(KEYS, 5), b"newer")
    await _append(volume, kept)
    await volume.cute("backup", "create", backups)
    await _append(volume, lost)

    async def check_compacted() -> None:
        keys = [each.key for each in await run.log.read(topic)]
        expect(f"keys of {topic}", sorted(keys), sorted(KEYS))

    await eventually(check_compacted)
    await volume.copy()
    spare, done = await restore_to_spare(volume.folder / "restored", backups)
    require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
    spare.start()
    try:
        await spare.leader()
        volume.urls = spare.urls
        async with AsyncClient(spare.urls, timeout=DEADLINE_S / 2) as log:
            before_copy = random.randrange(len(newer))
            for number, content in enumerate(newer):
                if number == before_copy:
                    await volume.copy("--new-generation")
                await log.produce(topic, content.record())
            for is_repeat in (False, True):
                done = await volume.cute("import", topic, volume.path, "--lost", "--json")
                totals = json.loads(done.stdout)
                table = {each.key: each.value for each in await log.read(topic)}
                wanted = {each.key: each.value for each in kept + lost + newer}
                expect(f"values of {topic}", sorted(table.items()), sorted(wanted.items()))
                expect("repeated records", totals["repeated"], totals["count"] * is_repeat)
    finally:
        spare.kill()
    await volume.close()
