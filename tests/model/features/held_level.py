"""The setting `feature_level_max` on a node of a cluster whose level has risen.

The other operations need the newest level, so `tests/cluster/test_rolling_upgrade.py` has the hold.
"""

from __future__ import annotations

from unittest.mock import patch

from cute_logger.client import AsyncClient
from cute_logger.replication.levels import BASE_LEVEL, NEWEST_LEVEL

from ..model import expect
from ..run import DEADLINE_S, Run, eventually, operation


@operation(weight=0.2)
async def hold_the_level_too_late(run: Run) -> None:
    """Restart a node with the setting, which it keeps during the next operations."""
    node = run.node()
    run.note(node)

    async def expect_newest_level() -> None:
        async with AsyncClient([run.cluster.url(node)], timeout=DEADLINE_S / 2) as log:
            expect("the feature level", (await log.cluster()).feature_level, NEWEST_LEVEL)

    await eventually(expect_newest_level)
    await run.read_metrics(node)
    run.kill(node)
    with patch.dict("os.environ", CUTE_FEATURE_LEVEL_MAX=str(BASE_LEVEL)):
        run.cluster.start(node)
    await run.leader()
    await expect_newest_level()
    partition = await run.partition()
    await run.append(partition, run.some(partition))
