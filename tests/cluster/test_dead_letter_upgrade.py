"""Dead letters with 0.6.0, beside it, and after the upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, NotReady
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import RELEASE_0_6, command_of, held_at_level
from support.dead_letters import fail_jobs, states
from support.waiting import DEADLINE_S, until

DEAD = "jobs.dead"


async def test_resending_works_at_level_7_and_marks_begin_at_level_8(tmp_path: Path) -> None:
    node = ProcessCluster(tmp_path, 1)

    async def restart(prefix: tuple[str, ...]) -> AsyncClient:
        node.stop()
        node.sites = {"n1": Site("127.0.0.1", tmp_path, prefix)}
        node.start()
        await node.leader()
        return AsyncClient(node.urls, timeout=DEADLINE_S)

    async def has_counted() -> bool:
        status = await log.cluster()
        return status.feature_level >= 8 and status.dead_letters == {DEAD: 2}

    try:
        async with await restart(held_at_level(7, tmp_path / "held")) as log:
            await fail_jobs(log, "a", dead=DEAD)
            assert [*await log.resend_all(DEAD)] == [0]
        async with await restart(command_of(RELEASE_0_6)) as log:
            await fail_jobs(log, "b", dead=DEAD)
            assert [each.duplicate for each in (await log.resend_all(DEAD)).values()] == [
                True,
                False,
            ]
            assert [each.offset for each in await log.dead_letters(DEAD, error="no b")] == [1]
            with pytest.raises(NotReady, match=r"requires 0\.7\.0"):
                await log.dismiss(DEAD, 0)
        async with await restart(()) as log:
            await until(has_counted)
            assert await log.dismiss_all(DEAD, until=1) == [0]
            assert (await log.resend_all(DEAD))[1].duplicate
        async with await restart(()) as log:
            assert await states(log, DEAD) == {0: "dismissed", 1: "resent"}
            assert [each.value for each in await log.read("jobs")] == [b"a", b"a", b"b", b"b"]
    finally:
        node.stop()
