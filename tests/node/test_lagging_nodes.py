"""A voter that falls behind sends away the clients that resume elsewhere, and keeps the others."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import aiohttp
import pytest

from cute_logger.client import AsyncClient
from cute_logger.replication.engine.health import reports
from support.kafka import kafka
from support.waiting import until

from .conftest import DEADLINE_S
from .kafka.test_follower_reads import cut_off
from .test_unfit_nodes import LINES, RECORDS

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_lag(monkeypatch) -> None:
    monkeypatch.setattr(reports, "LAG_S", reports.CAUGHT_UP_S)


def pause_apply(node, patch) -> None:
    patch.setattr(node.replica._engine.core._raft, "_SyncObj__applyLogEntries", lambda: False)


async def test_lagging_voter_loses_only_the_clients_that_resume(cluster) -> None:
    leader, slow, _ = cluster
    await leader.create("s")
    await leader.append("s", "old")
    await slow.read("s", consistency="linearizable")
    url, follow = slow.config.http_url, {"offset": 0}
    async with (
        asyncio.timeout(2 * DEADLINE_S),
        AsyncClient([url, leader.config.http_url]) as log,
        aclosing(log.tail("s", 0)) as tail,
        aiohttp.ClientSession(url, headers=LINES, raise_for_status=True) as http,
        http.get(RECORDS, params=follow) as local,
        http.get(RECORDS, params=follow | {"consistency": "linearizable"}) as linearizable,
        kafka(slow.config.http) as connection,
    ):
        assert (await anext(tail)).value == b"old"
        with pytest.MonkeyPatch.context() as patch:
            pause_apply(slow, patch)
            await leader.append("s", "new")
            await until(lambda: slow.context.fitness.unfit == "lagging")
            assert (await slow.call("GET", "/readyz", status=503))["reason"] == "lagging"
            await leader.call("GET", "/readyz", status=200)
            assert (await anext(tail)).value == b"new"
            assert b'"new"' not in await linearizable.read()
            assert (await connection.ask("FindCoordinator", 3, name="g"))["error"] == 0
        while b'"new"' not in (line := await local.content.readline()):
            assert line, "the local subscription has ended"
    await until(lambda: slow.context.fitness.unfit is None)


async def test_learner_may_lag_and_forgets_a_silent_leader(cluster, monkeypatch) -> None:
    leader, learner, _ = cluster
    config, status = learner.config, learner.replica.status
    await leader.replica.members.add(config.id, config.raft, "learner", timeout_s=DEADLINE_S)
    await until(lambda: status.is_standing_copy)
    pause_apply(learner, monkeypatch)
    await leader.create("s")
    await until(lambda: learner.replica._engine.background.reports.is_lagging)
    await learner.call("GET", "/readyz", status=200)

    learner.replica._engine.core.timing.election_timeout_s_max = 0.1
    cut_off(cluster, learner, monkeypatch)
    await until(lambda: status.leader_id is None)
    await learner.call("GET", "/readyz", status=200)
