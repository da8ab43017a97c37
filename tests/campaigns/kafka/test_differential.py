"""A node responds as Apache Kafka does, except for the differences that the manual lists."""

from __future__ import annotations

from contextlib import suppress
from itertools import product
from pathlib import Path

import pytest

from campaigns.kafka import java
from campaigns.kafka.brokers import HOST, apache_kafka
from campaigns.kafka.comparison import Comparison, Diverged
from campaigns.kafka.sequences import FAMILIES
from cute_logger.testing.cluster import ProcessCluster
from support.extent import IS_WHOLE, extent
from support.kafka import BY_NAME, kafka
from support.seeds import SEED

SEQUENCES = extent(2, 60)
"""Number of sequences of each family."""
COMPARED = {
    (name, version)
    for name, message in BY_NAME.items()
    if name not in ("ApiVersions", "SaslHandshake", "SaslAuthenticate")
    for version in range(message.oldest, message.newest + 1)
    if version >= {"Produce": 3, "OffsetForLeaderEpoch": 2}.get(name, 0)  # Kafka 4 lacks the rest
}


@pytest.mark.timeout(3600)
@pytest.mark.skipif(not java.is_installed(), reason="needs Java 17 and Maven")
async def test_responses_differ_from_kafka_only_as_documented(tmp_path: Path) -> None:
    with apache_kafka(tmp_path / "kafka") as brokers:
        async with (
            ProcessCluster.running(tmp_path / "node", count=1) as node,
            kafka((HOST, brokers.ports[0])) as theirs,
            kafka((HOST, node.http["n1"])) as ours,
        ):
            comparison = Comparison(theirs, ours)
            for family, number in product(FAMILIES, range(SEQUENCES)):
                comparison.sequence = f"{family.__name__}-{SEED * SEQUENCES + number}"
                comparison.random.seed(comparison.sequence)
                with suppress(Diverged):
                    await family(comparison).run()
    found = comparison.found
    assert {each: found[each] for each in found if not comparison.is_accepted(each)} == {}
    if IS_WHOLE:
        assert COMPARED - set(comparison.sent) == set()
        assert [row for row in comparison.accepted if not any(map(row.covers, found))] == []
