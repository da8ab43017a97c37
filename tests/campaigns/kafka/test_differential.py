"""A node responds as Apache Kafka does, except for the differences that the manual lists."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from campaigns.kafka import java
from campaigns.kafka.brokers import HOST, apache_kafka
from campaigns.kafka.comparison import Both, Comparison, Diverged
from campaigns.kafka.sequences import FAMILIES
from campaigns.kafka.takeovers import Elections, OpenTransaction
from cute_logger.testing.cluster import ProcessCluster
from support.extent import IS_WHOLE, extent
from support.kafka import BY_NAME, kafka
from support.seeds import SEED
from support.skips import needs_programs
from support.waiting import until

SEQUENCES = extent(2, 60)
"""Number of sequences of each family."""
COUNTS = dict.fromkeys((*FAMILIES, OpenTransaction), SEQUENCES) | {Elections: extent(1, 3)}
"""An election restarts the broker, which takes seconds."""
COMPARED = {
    (name, version)
    for name, message in BY_NAME.items()
    if name not in ("ApiVersions", "SaslHandshake", "SaslAuthenticate")
    for version in range(message.oldest, message.newest + 1)
    if version >= {"Produce": 3, "OffsetForLeaderEpoch": 2}.get(name, 0)  # Kafka 4 lacks the rest
}


async def is_serving(port: int) -> bool:
    with suppress(OSError, asyncio.IncompleteReadError):
        async with kafka((HOST, port)) as end:
            return bool((await end.ask("Metadata", 1, topics=[]))["brokers"])
    return False


@pytest.mark.timeout(3600)
@needs_programs("java", "mvn")
async def test_responses_differ_from_kafka_only_as_documented(tmp_path: Path) -> None:
    with apache_kafka(tmp_path / "kafka") as brokers:
        async with (
            ProcessCluster.running(tmp_path / "node", count=1) as node,
            AsyncExitStack() as stack,
        ):

            async def connect() -> Both:
                ports = brokers.ports[0], node.http["n1"]
                return Both(*[await stack.enter_async_context(kafka((HOST, n))) for n in ports])

            async def restart() -> Both:
                node.kill("n1")
                node.start("n1")
                former = brokers.processes[0]
                former.terminate()
                await asyncio.to_thread(former.wait)
                again = java.running(former.args, tmp_path / "kafka/restarted.log")
                brokers.processes[0] = stack.enter_context(again)
                await until(lambda: is_serving(brokers.ports[0]), "the broker's restart")
                await node.leader()
                return await connect()

            ends = await connect()
            comparison = Comparison(ends.kafka, ends.here, restart)
            for family, count in COUNTS.items():
                for number in range(count):
                    comparison.sequence = f"{family.__name__}-{SEED * SEQUENCES + number}"
                    comparison.random.seed(comparison.sequence)
                    with suppress(Diverged):
                        await family(comparison).run()
    found = comparison.found
    assert {each: found[each] for each in found if not comparison.is_accepted(each)} == {}
    if IS_WHOLE:
        assert COMPARED - set(comparison.sent) == set()
        assert [row for row in comparison.accepted if not any(map(row.covers, found))] == []
