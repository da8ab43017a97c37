"""The setting `kafka_auto_create_topics`, which only counts on the leader."""

from __future__ import annotations

from unittest.mock import patch

from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.node.kafka.protocol.errors import UNKNOWN_TOPIC_OR_PARTITION
from support.kafka import kafka

from ..model import expect
from ..run import Run, eventually, operation


@operation(weight=0.1)
async def ask_for_a_topic_without_automatic_creation(run: Run) -> None:
    """Restart all nodes with the setting off, which they keep during the next operations."""
    name = f"uncreated-{len(run.steps)}"
    for node in run.cluster.http:
        await run.read_metrics(node)
        run.kill(node)
        with patch.dict("os.environ", CUTE_KAFKA_AUTO_CREATE_TOPICS="false"):
            run.cluster.start(node)
        await run.leader()

    async def expect_missing() -> None:
        async with kafka(("127.0.0.1", run.cluster.http[run.node()])) as end:
            topics = [{"name": name, "id": NO_ID}]
            fields = {"may_create": True, "wants_operations": False}
            (topic,) = (await end.ask("Metadata", topics=topics, **fields))["topics"]
        expect("the error of a missing topic", topic["error"], UNKNOWN_TOPIC_OR_PARTITION)

    await eventually(expect_missing)
    expect("streams of that name", await run.log.streams(name), [])
