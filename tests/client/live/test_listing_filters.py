"""Listings by patterns, of which some are too large to be sent to a node."""

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.requests.names import WILDCARDS_MAX


@pytest.mark.parametrize("count", [WILDCARDS_MAX, WILDCARDS_MAX + 1, 2_000])
async def test_listing_takes_any_number_of_wildcards(node, count: int) -> None:
    patterns = [f"a{number}-*" for number in range(count)]
    async with AsyncClient([node.config.http_url]) as log:
        for name in "a7-x", "b7-x":
            await log.produce(name, "v", create=True)
            await log.commit_offset(name, name, 1)
        assert [stream.name for stream in await log.streams(patterns)] == ["a7-x"]
        assert (await log.count(",".join(patterns))).total == 1
        (group,) = await log.groups(patterns, waits=True)
        assert (group.name, group.streams[0].wait_ms) == ("a7-x", 0)
