"""Large decodes run one at a time, and leave the event loop some time after a refusal."""

from __future__ import annotations

import asyncio
import threading
import time
from functools import partial

import pytest

from cute_logger.node.requests.admission.decode_runner import DecodeRunner
from cute_logger.node.requests.problems import invalid
from support.waiting import DEADLINE_S


@pytest.mark.parametrize("error", [invalid("body", "is malformed"), ValueError("is malformed")])
async def test_the_next_decode_starts_after_a_pause_if_one_fails(error) -> None:
    unpacking, failed_at = DecodeRunner(), []

    def refuse() -> None:
        time.sleep(0.05)
        failed_at.append(time.monotonic())
        raise error

    runs = unpacking.run(refuse), unpacking.run(time.monotonic)
    raised, started_at = await asyncio.gather(*runs, return_exceptions=True)
    assert raised is error
    assert started_at - failed_at[0] > 0.04


async def test_decodes_that_run_together_have_their_own_outcomes() -> None:
    runner, texts = DecodeRunner(together=4), ["1", "x", "3", "4", "5", "y", "7"]
    runs = [asyncio.ensure_future(runner.run(partial(int, text))) for text in texts]
    await asyncio.sleep(0)
    runs.pop(3).cancel()
    outcomes = await asyncio.gather(*runs, return_exceptions=True)
    assert [each if isinstance(each, int) else str(each)[-2] for each in outcomes] == [
        1,
        "x",
        3,
        5,
        "y",
        7,
    ]
    assert not runner.is_busy


async def test_small_decodes_need_no_event_loop_between_them() -> None:
    runner, last = DecodeRunner(together=3), threading.Event()
    runs = asyncio.gather(*map(runner.run, (int, int, last.set)))
    for _ in range(2):  # they are queued, then passed to the thread
        await asyncio.sleep(0)
    assert last.wait(DEADLINE_S)
    await runs
