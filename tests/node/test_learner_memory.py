"""A learner's memory limit causes a warning and no refusals, and can rule out its promotion."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cute_logger.common.units import GiB
from cute_logger.node.replica_settings import replica_config
from cute_logger.replication.api import members
from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.raft.members import with_member
from support.command import cute_here

pytestmark = pytest.mark.slow

FULL = 1
"""A limit that no state fits."""


def set_limit(node: Any, limit: int) -> None:
    config = replica_config(replace(node.config, memory_limit=limit))
    node.replica.reconfigure(config.timing, config.limits)


def second_member(leader: Any) -> Any:
    return leader.replica.status.cluster().nodes[1]


async def add(leader: Any, small: Any, role: str | None) -> Any:
    return await leader.replica.members.add("n2", small.config.raft, role, timeout_s=60)


async def add_learner(leader: Any, small: Any) -> None:
    await add(leader, small, "learner")
    await leader.until(lambda: second_member(leader).memory_limit_bytes == FULL)


async def grow(node: Any, name: str) -> None:
    await node.create(name)
    await node.append(name, "a", headers={"Idempotency-Key": name})
    path = f"/v1/groups/{name}/streams/{name}/offset"
    await node.call("PUT", path, status=200, json={"offset": 0})


async def warning(node: Any) -> str:
    findings = (await node.call("GET", "/v1/cluster", status=200))["findings"]
    (reason,) = (finding["reason"] for finding in findings if finding["code"] == "limit_memory")
    return reason


@pytest.fixture
async def small(node: Any, joining: Any, tmp_path: Path) -> AsyncIterator[Any]:
    """A node without room for any state, which waits to be added."""
    await node.prepare_to_grow()
    async with joining(node.config, "n2", tmp_path) as small:
        set_limit(small, FULL)
        yield small


async def test_a_small_learner_gets_a_warning_and_stops_no_writes(node, small) -> None:
    await add_learner(node, small)
    await grow(node, "beside")
    assert (await warning(node)).startswith("a learner may run out of memory: n2 needs")
    assert "refused" not in await warning(node)
    address = second_member(node).raft
    done = await cute_here("cluster", "add", "n2", address, "--server", node.config.http_url)
    assert (done.code, done.stdout) == (0, b"n2 is a learner\n")
    assert "warning: a learner may run out of memory" in done.stderr

    await small.replica.stop()
    small.context.replica = None
    await node.until(lambda: not second_member(node).connected)
    await grow(node, "after")

    set_limit(node, 1000)
    assert "are refused: n1 needs" in await warning(node)
    assert "n2 needs" in await warning(node)
    assert [limit.limit for limit in node.replica.status.cluster().limits] == [1000]
    problem = await node.refused("PUT", "/v1/streams/new", "limit_reached", json={})
    assert "n1 needs" in problem["detail"]


async def test_a_promotion_that_would_stop_writes_is_refused(node, small, monkeypatch) -> None:
    monkeypatch.setattr(members, "POLL_S", 0.3)  # the learner catches up between two polls
    for role in (None, "voter"):  # first as a new member, and then as a learner
        with pytest.raises(MembershipConflict, match=r"n2 stays a learner.*--role voter"):
            await add(node, small, role)
        assert (second_member(node).role, second_member(node).becomes_voter) == ("learner", False)
        await grow(node, f"as-{role}")

    set_limit(small, GiB)
    await node.until(lambda: second_member(node).memory_limit_bytes == GiB)
    assert (await add(node, small, "voter")).role == "voter"


async def test_a_cluster_that_refuses_writes_already_takes_any_voter(node, small) -> None:
    await node.create("orders")
    set_limit(node, 1000)
    await add_learner(node, small)
    assert (await add(node, small, "voter")).role == "voter"


async def test_a_promotion_that_no_call_waits_for_proceeds(node, small) -> None:
    await add_learner(node, small)
    engine = node.replica._engine
    await node.until(engine.core.may_change_members)
    config = with_member(engine.core.members.newest, "n2", small.config.raft, as_voter=True)
    engine.change_members(config)
    await node.until(lambda: second_member(node).role == "voter")
    await node.refused("PUT", "/v1/streams/new", "limit_reached", json={})
