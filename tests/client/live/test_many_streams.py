"""A long-lived client that appends to ever new streams."""

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.producer import producer_pool

pytestmark = pytest.mark.slow


async def test_client_keeps_sequences_for_a_bounded_number_of_streams(
    node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer_pool, "STREAMS_MAX", 3)
    names = [f"chat-{number}" for number in range(5)]
    async with AsyncClient(node.config.http_url) as log:
        for name in names:
            await log.create_stream(name)
        for offset in range(2):
            for name in names:
                receipt = await log.produce(name, "hello")
                assert (receipt.first_offset, receipt.duplicate) == (offset, False)
                assert all(len(each._sequences) < 3 for each in log._pool._free)
