"""A data folder with everything that 0.2.0 stored, `level-5/`: the data of `busy.py`, plus jobs,
tokens, audit events, backup reports, and data from Kafka clients.

The node was killed. `level-5.json` has its reported contents.

    PYTHONPATH=tests python -m data_folders.level_5

generated both, with that release's code. Never regenerate them: every later build must open
them.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient
from cute_logger.client.internal import set_tokens_required
from cute_logger.common.partitions import public_name
from cute_logger.replication.levels import TOKEN_MODES
from cute_logger.testing.cluster import ProcessCluster
from support.builds import LEVEL_5, command_of
from support.kafka import KafkaEnd, batch, kafka, of
from support.processes import http

from . import busy

ROOT_TOKEN: Final = "0123456789abcdef" * 4
KEPT: Final = ("_audit", "_backups", "topic", "topic@1", "failed")


async def act(client: AsyncClient) -> None:
    """Perform actions that `_audit` records; only nodes with a root token write that stream."""
    await client.create_token(
        "till", "write", streams=("orders",), groups=["*"], bytes_per_s=10_000
    )
    await client.create_stream("gone")
    await client.delete_stream("gone")


async def work(url: str) -> None:
    """Leave one job done, one as a dead letter and one in progress; also report a backup."""
    jobs = f"{url}/v1/groups/packing/streams/orders/jobs"
    hour = {"member": "m", "ttl_ms": 3_600_000, "attempts": 1, "dead_letters": "failed"}
    _, taken, _ = await http("POST", jobs, json=hour | {"take": 3})
    first, second, _ = ({"lease": taken["lease"], "offsets": [offset]} for offset in range(3))
    ended = {"done": [first], "failed": [second | {"error": "torn"}]}
    status, _, _ = await http("POST", jobs, json=hour | ended)
    assert status == 200
    noted = {"name": "monday", "url": "/backups/monday", "index": 7, "bytes": 4711}
    status, _, _ = await http("POST", f"{url}/v1/backup", json=noted)
    assert status == 200


async def send(end: KafkaEnd) -> None:
    """Write a topic of two partitions, with one committed transaction and one uncommitted."""
    topic = {
        "name": "topic",
        "partition_count": 2,
        "replica_count": -1,
        "assignments": [],
        "settings": [],
    }
    await end.ask("CreateTopics", topics=[topic], timeout_ms=30_000, only_check=False)
    plain = of("topic", records=[batch(b"a", b"b")])
    await end.ask("Produce", acks=-1, timeout_ms=30_000, topics=plain)
    till = {"transactional_id": "till"}
    new = {"transaction_ms": 60_000, "producer_id": -1, "producer_epoch": -1}
    made = await end.ask("InitProducerId", **till, **new)
    who = till | {name: made[name] for name in ("producer_id", "producer_epoch")}
    for sequence, commits in enumerate((True, False)):
        producer = made["producer_id"], made["producer_epoch"], sequence
        sent = batch(b"%d" % sequence, producer=producer, is_transactional=True)
        places = [{"name": "topic", "partitions": [0]}]
        await end.ask("AddPartitionsToTxn", **who, topics=places)
        topics = of("topic", records=[sent])
        await end.ask("Produce", **till, acks=-1, timeout_ms=30_000, topics=topics)
        assert (await end.ask("EndTxn", **who, commits=commits))["error"] == 0


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the node's reported contents."""
    kept = {name: await client.read(public_name(name), offset=0, limit=100) for name in KEPT}
    known = await busy.facts(client)
    for name in ("_audit", "_backups"):  # what is told of their settings has grown since
        del known["streams"][name]
    return known | {
        "kept": {
            name: [[each.offset, (each.value or b"").decode()] for each in records]
            for name, records in kept.items()
        },
        "tokens": [
            [token.name, token.role, list(token.streams), token.bytes_per_s]
            for token in await client.tokens()
        ],
        "jobs": [
            [job.offset, job.state, job.attempts] for job in await client.jobs("orders", "packing")
        ],
    }


@asynccontextmanager
async def with_root_token(node: ProcessCluster) -> AsyncIterator[AsyncClient]:
    """Run the node with a root token during the block, and then stop it."""
    secret, site = node.folder / "root-token", node.sites["n1"]
    secret.write_text(ROOT_TOKEN)
    secret.chmod(0o600)
    node.variables["CUTE_TOKEN"] = ROOT_TOKEN
    prefix = (*(site.prefix or ("env",)), f"CUTE_ROOT_TOKEN_FILE={secret}")
    node.sites["n1"] = replace(site, prefix=prefix)
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls, token=ROOT_TOKEN) as client:
            yield client
    finally:
        node.signal(signal.SIGTERM)
        node.processes["n1"].wait(60)
        node.sites["n1"] = site


async def turn_tokens_off(node: ProcessCluster, said: dict[str, Any]) -> None:
    """Let the stopped node run without tokens, and add the audit event to its facts `said`.

    Below feature level 10, `fill` could not record that it had turned them off.
    """
    async with with_root_token(node) as client:
        await set_tokens_required(client, is_required=False)
        (event,) = await client.read("_audit", offset=len(said["kept"]["_audit"]))
    said["kept"]["_audit"].append([event.offset, (event.value or b"").decode()])


async def fill(node: ProcessCluster, earlier: tuple[str, ...]) -> None:
    """Start the node with the command prefix `earlier`, and write all of the above."""
    node.sites["n1"] = replace(node.sites["n1"], prefix=earlier)
    async with with_root_token(node) as client:
        await act(client)
        if ((await client.cluster()).feature_level or 0) >= TOKEN_MODES:
            await set_tokens_required(client, is_required=False)
    node.start()
    await node.leader()
    async with AsyncClient(node.urls) as client:
        for name in ("invoices", "failed"):
            await client.create_stream(name)
        await busy.fill(client)
        await busy.write(client, 10)
        await client.alter_stream("orders", {"retention.ms": "3650d"})
        await client.trim("orders", 0)
    await work(node.urls[0])
    async with kafka(("127.0.0.1", node.http["n1"])) as end:
        await send(end)


async def make(scratch: Path) -> None:
    node = ProcessCluster(scratch, 1, busy.SETTINGS)
    try:
        await fill(node, command_of(LEVEL_5, scratch / "build"))
        async with AsyncClient(node.urls) as client:
            said = await facts(client)
        node.kill()
    finally:
        node.stop()
    folder = busy.HERE / "level-5"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(node.data_of("n1"), folder, ignore=shutil.ignore_patterns("indexes"))
    text = json.dumps(said, separators=(",", ":"), ensure_ascii=False)
    folder.with_suffix(".json").write_text(text + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
