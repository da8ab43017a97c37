"""The response budget: who gets room, who waits for it, and how large it is."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from cute_logger.common.units import GiB, KiB, MiB
from cute_logger.node.requests import budgets
from cute_logger.node.requests.budgets import Budget, NoRoom, ResponseBudget
from cute_logger.node.requests.context import Context
from support.waiting import DEADLINE_S, until

from ..conftest import node_config


@pytest.fixture
def bodies() -> Budget:
    return Budget("request bodies", 32 * MiB)


@pytest.fixture
def budget(bodies, monkeypatch) -> ResponseBudget:
    """The budget of a node with 1 GiB, whose reads wait for as long as a test may take."""
    monkeypatch.setattr(budgets, "WAIT_S", DEADLINE_S)
    budget = ResponseBudget(32 * MiB, bodies)
    budget.bytes_max = 96 * MiB
    return budget


def test_only_unsent_bytes_use_the_enlarged_room(budget) -> None:
    budget.take(28 * MiB)
    assert not budget.may_build(4 * MiB, 4 * MiB)
    assert budget.may_send(60 * MiB, 4 * MiB)
    budget.give_back(28 * MiB)
    budget.count_unsent(88 * MiB)
    assert budget.may_build(4 * MiB, 4 * MiB)
    assert not budget.may_build(8 * MiB, 8 * MiB)


def test_bodies_take_from_the_enlarged_room_only(budget, bodies) -> None:
    budget.count_unsent(70 * MiB)
    bodies.take(30 * MiB)
    assert not budget.may_build(MiB, MiB)
    budget.count_unsent(-70 * MiB)
    budget.bytes_max = 32 * MiB
    assert budget.may_build(16 * MiB, 16 * MiB)


def test_bodies_take_room_for_their_copies(budget, bodies) -> None:
    budget.count_unsent(60 * MiB)
    bodies.take(15 * MiB)
    assert budget.may_build(4 * MiB, 4 * MiB)
    bodies.take(MiB)
    assert not budget.may_build(4 * MiB, 4 * MiB)


def test_bodies_keep_their_room_through_short_pauses(budget, bodies, monkeypatch) -> None:
    now = 100.0
    monkeypatch.setattr(budgets, "clock", SimpleNamespace(now=lambda: now))
    budget.count_unsent(60 * MiB)
    for size in range(30 * MiB, 29 * MiB, -64 * KiB):
        bodies.take(size)
        assert not budget.may_build(MiB, MiB)
        bodies.give_back(size)
        now += 4
        assert not budget.may_build(MiB, MiB)
    now += 6
    assert budget.may_build(MiB, MiB)


def test_unsent_bytes_never_keep_out_a_small_response(budget) -> None:
    budget.count_unsent(200 * MiB)
    budget.take(64 * KiB, 64 * KiB)
    budget.take(8 * MiB, 8 * MiB, is_small=True)
    with pytest.raises(NoRoom) as refusal:
        budget.take(65 * KiB, 65 * KiB)
    assert (refusal.value.code, refusal.value.size) == ("throttled", 65 * KiB)


def test_only_unsent_bytes_make_a_refusal_count_against_stalled_clients(budget) -> None:
    budget.take(30 * MiB)
    for unsent_bytes, is_blamed in ((2 * MiB, False), (90 * MiB, True)):
        budget.count_unsent(unsent_bytes)
        with pytest.raises(NoRoom):
            budget.take(4 * MiB, 4 * MiB)
        assert (budget.refused_at > 0, budget.refusals) == (is_blamed, is_blamed)


async def test_freed_room_goes_to_large_reads_in_the_order_of_their_arrival(budget) -> None:
    served = []

    async def read(size: int) -> None:
        budget.take(size, size)
        served.append(size)

    budget.count_unsent(96 * MiB)
    budget.count_unsent(-1)
    sizes = [8 * MiB, MiB, 4 * MiB]
    waiting = asyncio.gather(*(budget.retry_once(n, lambda n=n: read(n)) for n in sizes))
    await until(lambda: budget._kept_bytes)
    budget.count_unsent(-5 * MiB)
    assert not budget.may_build(MiB, MiB), "a newcomer takes the room of the first in the queue"
    await budget.retry_once(256 * KiB, lambda: read(256 * KiB))
    budget.count_unsent(-50 * MiB)
    await waiting
    assert served == [256 * KiB, *sizes]
    assert budget._kept_bytes == 0


async def test_read_that_has_had_its_turn_grows_although_the_next_one_waits(budget) -> None:
    async def read() -> None:
        budget.take(MiB, MiB)
        await until(lambda: budget._kept_bytes == 8 * MiB)
        budget.take(2 * MiB, 3 * MiB)

    budget.take(26 * MiB)
    growing = asyncio.create_task(budget.retry_once(MiB, read))
    waiting = asyncio.create_task(budget.retry_once(8 * MiB, asyncio.Event().wait))
    await growing
    assert not budget.may_build(MiB, MiB), "a newcomer takes the room of the first in the queue"
    waiting.cancel()
    await asyncio.wait([waiting])
    assert not budget._served_tasks


async def test_small_read_does_not_queue_behind_one_that_stalled_clients_keep_out(budget) -> None:
    budget.count_unsent(96 * MiB)
    waiting = asyncio.create_task(budget.retry_once(256 * KiB, asyncio.Event().wait))
    await asyncio.sleep(0)
    assert await budget.retry_once(64 * KiB, lambda: asyncio.sleep(0, "read")) == "read"
    assert not waiting.done()
    waiting.cancel()
    await asyncio.wait([waiting])


async def test_no_room_is_kept_for_a_read_that_stalled_clients_keep_out(budget) -> None:
    budget.count_unsent(92 * MiB)
    waiting = asyncio.create_task(budget.retry_once(8 * MiB, asyncio.Event().wait))
    await until(budget._large_queue.locked)
    assert budget.may_build(MiB, MiB)
    waiting.cancel()
    await asyncio.wait([waiting])


async def test_slow_or_cancelled_read_does_not_hold_up_the_queue(budget) -> None:
    budget.count_unsent(96 * MiB)
    endless, cancelled = (
        asyncio.create_task(budget.retry_once(size, asyncio.Event().wait))
        for size in (MiB, 90 * MiB)
    )
    last = asyncio.create_task(budget.retry_once(MiB, lambda: asyncio.sleep(0, "read")))
    budget.count_unsent(-8 * MiB)
    await until(lambda: budget._kept_bytes == 90 * MiB)
    cancelled.cancel()
    assert await last == "read"
    endless.cancel()
    await asyncio.wait([endless, cancelled])
    assert (budget._kept_bytes, budget._large_queue.locked()) == (0, False)


async def test_request_waits_only_while_room_is_being_freed(budget) -> None:
    budget.count_unsent(96 * MiB)
    with pytest.raises(NoRoom):
        await budget.retry_briefly(4 * MiB, asyncio.Event().wait)
    budget.count_unsent(-1)
    waiting = asyncio.create_task(budget.retry_briefly(4 * MiB, lambda: asyncio.sleep(0, "read")))
    await until(lambda: budget._kept_bytes)
    budget.count_unsent(-8 * MiB)
    assert await waiting == "read"


async def test_wait_for_room_ends_with_a_refusal(budget, monkeypatch) -> None:
    monkeypatch.setattr(budgets, "WAIT_S", 0.02)
    budget.count_unsent(96 * MiB)
    reads = [budget.retry_once(MiB, asyncio.Event().wait) for _ in range(5)]
    assert {type(each) for each in await asyncio.gather(*reads, return_exceptions=True)} == {NoRoom}


@pytest.mark.parametrize(
    ("settings", "system_bytes", "room_mib"),
    [
        ({}, None, 32),
        ({}, 256 * MiB, 32),
        ({}, 512 * MiB, 48),
        ({}, GiB, 96),
        ({}, 64 * GiB, 96),
        ({"memory_limit": 512 * MiB}, 64 * GiB, 48),
        ({"memory_limit": 0}, 256 * MiB, 96),
        ({"answers_bytes_max": 32 * MiB}, GiB, 32),
        ({"answers_bytes_max": 200 * MiB}, 256 * MiB, 200),
    ],
)
async def test_room_follows_the_memory_limit_unless_it_is_set(
    tmp_path, settings, system_bytes, room_mib
) -> None:
    context = Context(node_config(tmp_path))
    context.adopt_system_memory(system_bytes)
    context.reconfigure(replace(context.config, **settings), [], None)
    assert context.responses.bytes_max == room_mib * MiB
    assert context.responses.building_bytes_max == settings.get("answers_bytes_max", 32 * MiB)


@pytest.mark.parametrize(
    ("limit_bytes", "is_crowded"), [(None, False), (0, False), (GiB, False), (256 * MiB, True)]
)
async def test_node_near_its_memory_limit_is_crowded_without_clients(
    tmp_path, monkeypatch, limit_bytes, is_crowded
) -> None:
    monkeypatch.setattr("cute_logger.node.requests.context.resident_bytes", lambda: 160 * MiB)
    context = Context(node_config(tmp_path))
    context.adopt_system_memory(limit_bytes)
    assert context.is_crowded() is is_crowded
    context.responses.count_unsent(41 * MiB)
    assert context.is_crowded()
