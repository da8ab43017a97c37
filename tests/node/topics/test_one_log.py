"""A topic gives the results of a plain stream that has the same commits.

Both get the same random writes, whose timestamps do not follow the commits. The topic grows, gets
keys by two hashes and from imports, and so has each key in several partitions. Leaders fail and
consumers crash. Conditions from earlier reads hold on both, or on neither. At the end, the oldest
records are only in history.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from cute_logger.client import AsyncClient
from cute_logger.history import AsyncHistoryClient
from support.extent import extent
from support.seeds import seeds

from . import twin_rows
from .command_rows import COMMANDS
from .method_rows import METHODS
from .route_rows import ROUTES
from .twin_decisions import Decisions
from .twin_rows import NOT_COMPARED, ROWS, Row
from .twins import Twin, Twins

ROUNDS = 5
WRITES_PER_ROUND = 12
ALL_ROWS = [*dict.fromkeys(row for rows in ROWS.values() for row in rows)]
REPLAYED_ROWS = [
    twin_rows.read,
    twin_rows.read_iter,
    twin_rows.read_pages,
    twin_rows.tail,
    twin_rows.tail_pages,
    twin_rows.read_log,
    twin_rows.new_group,
]


def test_every_interface_with_a_stream_has_a_row_or_a_reason() -> None:
    """`test_interfaces.py` checks that these tables are complete."""
    interfaces = [*METHODS, *ROUTES, *(f"cute {name}" for name in COMMANDS)]
    others = [name.strip() for names in NOT_COMPARED.values() for name in names.split(",")]
    assert sorted([*ROWS, *others]) == sorted(interfaces)


async def compare(rows: list[Row], plain: Twin, topic: Twin, rng: Random) -> Counter[str]:
    """Return how often each row had a result that was not empty."""
    results: Counter[str] = Counter()
    for row in rows:
        seed = rng.random()
        expected = await row(plain, Random(seed))
        assert await row(topic, Random(seed)) == expected, row.__name__
        results[row.__name__] += bool(expected)
    return results


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(extent(1, 20)))
async def test_topic_equals_plain_stream(cluster, tmp_path, seed: int) -> None:
    urls, results = [node.config.http_url for node in cluster], Counter()
    async with AsyncClient(urls) as log:
        twins = Twins(log, cluster, tmp_path / "history", seed)
        await twins.create()
        decisions = Decisions(twins)
        for number in range(ROUNDS):
            for _ in range(WRITES_PER_ROUND * (1 if number else 3)):
                await twins.write()
                await decisions.step()
            if number % 2:
                await twins.fail_over()
            results += await compare(ALL_ROWS, *twins.both, twins.rng)
            await twins.grow()
        assert sorted(results) == sorted(row.__name__ for row in ALL_ROWS), "a row shows nothing"
        assert min(decisions.outcomes[True], decisions.outcomes[False]) >= 5
        await twins.move_to_history()
    async with AsyncHistoryClient(tmp_path / "history", urls, strict=True) as replay:
        replays = [replace(twin, log=replay) for twin in twins.both]
        await compare(REPLAYED_ROWS * 3, *replays, twins.rng)
