"""Time slices: small requests do not wait for large ones, and no request starves."""

from __future__ import annotations

import asyncio
from collections import Counter

from cute_logger.node.requests.admission.time_slices import (
    REQUEST_US,
    SLICE_US,
    STREAM_SHARES,
    CpuShare,
    TimeSlices,
)


async def test_a_few_requests_wait_for_nothing() -> None:
    turns, share = TimeSlices(), CpuShare()
    loop_went_on = asyncio.Event()
    asyncio.get_running_loop().call_soon(loop_went_on.set)
    for _ in range(SLICE_US // REQUEST_US):
        await turns.take(share)
    assert not loop_went_on.is_set()
    await turns.take(share)  # one more than a turn holds
    assert loop_went_on.is_set()


async def test_scheduler_yields_to_the_loop_between_requests() -> None:
    turns, served, seen = TimeSlices(), [], []

    async def ask(number: int) -> None:
        await turns.take(CpuShare())
        served.append(number)

    asks = [asyncio.ensure_future(ask(number)) for number in range(200)]
    while len(served) < 200:
        await asyncio.sleep(0)
        seen.append(len(served))
    await asyncio.gather(*asks)
    steps = [after - before for before, after in zip([0, *seen], seen, strict=False)]
    assert max(steps) <= SLICE_US // REQUEST_US
    assert served == list(range(200))


async def test_cheap_requests_are_served_first() -> None:
    turns, served = TimeSlices(), []

    async def ask(cost_us: int) -> None:
        await turns.take(CpuShare(), cost_us)
        served.append(cost_us)

    asks = [asyncio.ensure_future(ask(5 * SLICE_US)) for _ in range(100)]
    await asyncio.sleep(0)
    await ask(REQUEST_US)
    assert len(served) < 10
    await asyncio.gather(*asks)


async def test_repeated_cheap_requests_do_not_wait_longer_each_time() -> None:
    turns, pages, waited = TimeSlices(), 0, []

    async def read() -> None:
        nonlocal pages
        share = CpuShare()
        while pages < 2_000:
            await turns.take(share)
            await turns.take(share, 5 * REQUEST_US)
            pages += 1

    readers = [asyncio.ensure_future(read()) for _ in range(100)]
    await asyncio.sleep(0)
    share = CpuShare()
    while pages < 1_500:
        before = pages
        await turns.take(share)
        waited.append(pages - before)
    assert max(waited) <= 100  # one page of each
    assert sum(waited) < 20 * len(waited)
    await asyncio.gather(*readers)


async def test_occasional_clients_are_served_before_busy_ones() -> None:
    turns, served = TimeSlices(), 0

    async def ask() -> None:
        nonlocal served
        share = CpuShare()
        while served < 5_000:
            await turns.take(share)
            served += 1

    flood = [asyncio.ensure_future(ask()) for _ in range(500)]
    while served < 1_000:
        await asyncio.sleep(0)
    before = served
    await turns.take(CpuShare())
    assert served - before <= SLICE_US // REQUEST_US
    await asyncio.gather(*flood)


async def test_endless_cheap_requests_starve_no_other_request() -> None:
    turns = TimeSlices()
    flood = [asyncio.ensure_future(turns.take(CpuShare())) for _ in range(100)]
    asked = asyncio.ensure_future(turns.take(CpuShare(), 5 * SLICE_US))
    for _ in range(3000):
        flood += [asyncio.ensure_future(turns.take(CpuShare())) for _ in range(10)]
        await asyncio.sleep(0)
        if asked.done():
            break
    assert asked.done()
    await asyncio.gather(*flood)


async def test_many_connections_of_one_stream_leave_time_for_another() -> None:
    slices, served = TimeSlices(), Counter()

    async def repeat(stream: str) -> None:
        share = CpuShare(stream)
        while served.total() < 10_000:
            await slices.take(share)
            served[stream] += 1

    await asyncio.gather(*map(repeat, ["logs"] * 1_000 + ["orders"]))
    assert served["orders"] > served["logs"] / (2 * STREAM_SHARES)
