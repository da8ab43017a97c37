"""A Flink job that is killed between a checkpoint and its commit writes each record once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from campaigns.kafka import java
from campaigns.kafka.brokers import HOST, servers_of
from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.kafka import kafka
from support.skips import needs_programs
from support.waiting import until

pytestmark = [
    pytest.mark.beyond_sample,
    needs_programs("java", "mvn"),
]
SOURCE = Path(__file__).with_name("CopyWithFlink.java")
SETTINGS = ("--kafka-transaction-timeout-max=1h",)
POLL_S = 0.2
ROOT_TOKEN = "the-root-token"
CLIENT_PROPERTIES = """
security.protocol=SASL_PLAINTEXT
sasl.mechanism=PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
    username="cute" password="{token}";
"""


async def wait_for_open_transactions(cluster: ProcessCluster, count: int) -> None:
    async def has_count() -> bool:
        await asyncio.sleep(POLL_S)
        async with kafka((HOST, cluster.http[await cluster.leader()])) as end:
            await end.ask("SaslAuthenticate", data=[b"\0\0" + ROOT_TOKEN.encode()])
            response = await end.ask("ListTransactions", states=["Ongoing"], producer_ids=[])
        return not response["error"] and len(response["transactions"]) == count

    await until(has_count, f"{count} open transactions")


async def copies(log: AsyncClient) -> list[str]:
    records = log.read_iter("copies", consistency="linearizable")
    return sorted([record.value.decode() async for record in records])


async def copy_from_both_partitions(log: AsyncClient, word: str) -> None:
    async def is_copied() -> bool:
        await asyncio.sleep(POLL_S)
        return {f"{word}-0", f"{word}-1"} <= set(await copies(log))

    await log.produce("words", f"{word}-0")
    await log.produce("words@1", f"{word}-1")
    await until(is_copied, f"the copies of {word}")


@pytest.mark.parametrize("naming", ["POOLING", "INCREMENTING"])
async def test_restored_job_commits_its_checkpoint_and_aborts_later_writes(
    naming: str, tmp_path: Path
) -> None:
    """Each of its two subtasks leaves a transaction open, and the leader is killed as well."""
    program = java.compiled(SOURCE, (*java.FRUGAL, f"-Djava.io.tmpdir={tmp_path}"), "flink")
    checkpoints = tmp_path / "checkpoints"
    async with (
        ProcessCluster.running(tmp_path / "nodes", *SETTINGS, root_token=ROOT_TOKEN) as cluster,
        AsyncClient(cluster.urls, token=ROOT_TOKEN) as log,
    ):
        await log.create_stream("words", partitions=2)
        await log.create_stream("copies")
        token = await log.create_token(  # the rights that the manual names
            "copier", "write", streams=["words", "copies"], groups=["copier", "copier-*"]
        )
        (tmp_path / "client.properties").write_text(CLIENT_PROPERTIES.format(token=token))
        job = [*program, servers_of(cluster.urls), naming, checkpoints.as_uri()]
        with java.running(job, tmp_path / "flink.log"):
            await copy_from_both_partitions(log, "first")
            await log.produce("words", "stall")
            await until(lambda: any(tmp_path.glob("stalled-*")), "the checkpoint")
            await log.produce("words@1", "unsaved")
            await wait_for_open_transactions(cluster, 2)
        assert await copies(log) == ["first-0", "first-1"]

        leader = await cluster.leader()
        cluster.kill(leader)
        await wait_for_open_transactions(cluster, 2)
        cluster.start(leader)

        (marker,) = tmp_path.glob("stalled-*")
        (checkpoint,) = checkpoints.glob(f"*/chk-{marker.name.removeprefix('stalled-')}")
        with java.running([*job, checkpoint.as_uri()], tmp_path / "flink.log"):
            await copy_from_both_partitions(log, "last")
            await wait_for_open_transactions(cluster, 0)
        assert await copies(log) == ["first-0", "first-1", "last-0", "last-1", "stall", "unsaved"]
    for name in cluster.http:
        assert "lost a Kafka transaction" not in (tmp_path / f"nodes/{name}.log").read_text()
