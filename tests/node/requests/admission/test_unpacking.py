"""Large decodes run one at a time, and leave the event loop some time after a refusal."""

from __future__ import annotations

import asyncio
import time

import pytest

from cute_logger.node.requests.admission.decode_runner import DecodeRunner
from cute_logger.node.requests.problems import invalid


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
