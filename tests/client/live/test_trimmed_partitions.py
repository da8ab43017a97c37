"""A topic's one warning of removed records covers all its trimmed partitions."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import AsyncClient


@pytest.mark.parametrize(
    ("trimmed", "others"),
    [
        ([1], None),
        ([0, 2], "t@2"),
        ([1, 2, 10], "t@2, t@10"),
        (range(12), "t@1, t@2, t@3, t@4, t@5 and 6 more"),
    ],
)
async def test_warning_names_the_other_partitions(node: Any, caplog, monkeypatch, trimmed, others):
    monkeypatch.setattr("cute_logger.client.api.partial_results._CHECK_S", 20.0)
    async with AsyncClient(node.config.http_url) as log:
        names = (await log.create_stream("t", partitions=12)).partitions
        for name in names:
            await log.produce(name, ["old", "new"])
        for number in trimmed:
            await log.trim(names[number], 1)
        for name in names:
            await log.read(name)
    (warning,) = [each for each in caplog.messages if "may be incomplete" in each]
    assert f"the records of {names[trimmed[0]]} before offset 1" in warning
    _, _, named = warning.partition(". Records were also removed from ")
    assert (named or None) == others
