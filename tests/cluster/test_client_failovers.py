"""Each client survives repeated leader kills; `make load NAME=failovers` is the long version."""

from __future__ import annotations

from functools import partial

import pytest

from campaigns.drills.drilled import drilled
from campaigns.drills.failovers import numbers
from cute_logger.testing import CuteCluster
from support.extent import extent


@pytest.mark.parametrize("client", ["AsyncClient", "Client"])
async def test_client_failovers_lose_duplicate_and_reorder_nothing(
    cute_cluster: CuteCluster, client: str
) -> None:
    kills = extent(1, 3) * ["kill-leader"]
    report, found = await drilled(cute_cluster, partial(numbers, client), kills)
    assert (report.verdict, report.violations) == ("PASS", [])
    assert found["records"] > 0
