"""Following two runbooks: testing a backup, and restoring deleted data from it."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following, until_archived
from support.ports import free_ports
from support.runbooks import Runbook
from support.waiting import DEADLINE_S


async def test_restore_drill_and_recovery_of_a_deleted_stream(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    await cluster.leader()
    http, raft = free_ports(2)
    here = {
        "/mnt/backups": f"{tmp_path}/backups",
        "/var/tmp/drill": f"{tmp_path}/drill",
        "127.0.0.1:8901": f"127.0.0.1:{http}",
        "127.0.0.1:9901": f"127.0.0.1:{raft}",
    }
    async with AsyncClient(cluster.urls) as client:
        await client.create_stream("orders")
        await client.produce("orders", ["one", "two", "three"])
        await client.commit_offset("billing", "orders", 2)
        for name in ("payments", "invoices"):
            await client.create_stream(name)
            await client.produce(name, ["old", "older"])
        told = await Runbook("restore-drill", cluster, here).do(4)
        assert "1 backup can be restored, 0 cannot" in told
        assert "one\ntwo\nthree\n" in told
        assert "billing" in told
        assert not (tmp_path / "drill").exists()

        await client.delete_stream("orders")
        await client.trim("payments", 1)
        await client.delete_stream("invoices")
        await client.create_stream("invoices")
        await client.produce("invoices", "new")
        await Runbook("backups", cluster, here).do()  # the newest backup has the new invoices
        book = Runbook("wrong-deletion", cluster, here)
        told = await book.do(4)
        book.here["TIME"] = (await book.do(code=1)).partition("--until ")[2].split()[0]
        await book.do()
        assert "billing\torders\t2\t1\n" in told
        assert (await client.stream("orders")).config["immutable"]
        assert await client.committed_offset("billing", "orders") == 2
        wanted = {
            "orders": [b"one", b"two", b"three"],
            "payments": [b"older"],
            "payments.trimmed": [b"old"],
            "invoices": [b"old", b"older", b"new"],
        }
        for name, values in wanted.items():
            records = await client.read(name, consistency="linearizable")
            assert [record.value for record in records] == values


async def test_recovery_of_a_deleted_stream_from_the_archive_alone(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    await cluster.leader()
    location, variables = tmp_path / "backups", {"CUTE_SERVER": ",".join(cluster.urls)}
    async with AsyncClient(cluster.urls) as client:
        with following(location, tmp_path / "follow.txt", variables, "--every=100ms"):
            await until_archived(location, client)
            for name in ("orders", "payments", "invoices", "chat-1", "chat-2"):
                await client.produce(name, ["one", "two"], create=True)
            for name in ("orders", "chat-1", "chat-2"):
                await client.delete_stream(name)
            await client.trim("payments", 1)
            await client.delete_stream("invoices")
            await client.produce("invoices", "new", create=True)
            book = Runbook("wrong-deletion", cluster, {"/mnt/backups": str(location)})
            assert "warning" not in await book.do(4)
            book.here["TIME"] = (await book.do(code=1)).partition("--until ")[2].split()[0]
            await book.do(2)
        wanted = {
            "chat-1": [b"one", b"two"],
            "chat-2": [b"one", b"two"],
            "orders": [b"one", b"two"],
            "payments.trimmed": [b"one"],
            "invoices": [b"one", b"two", b"new"],
        }
        for name, values in wanted.items():
            records = await client.read(name, consistency="linearizable")
            assert [record.value for record in records] == values


async def test_all_machines_are_lost(cluster: ProcessCluster, tmp_path: Path) -> None:
    await cluster.leader()
    here = {"/mnt/backups": f"{tmp_path}/backups"}
    async with AsyncClient(cluster.urls) as client:
        await client.produce("orders", "one", create=True)
    await Runbook("backups", cluster, here).do()
    cluster.kill()
    for node in cluster.http:
        shutil.rmtree(cluster.data_of(node))
    book = Runbook("all-lost", cluster, here)
    await book.do()
    cluster.start()
    await cluster.leader()
    async with AsyncClient(cluster.urls) as client, asyncio.timeout(DEADLINE_S):
        while not all(node.role == "voter" for node in (await client.cluster()).nodes):
            await asyncio.sleep(0.1)
        assert (await book.do()).count("voter") >= 3
        records = await client.read("orders", consistency="linearizable")
        assert [record.value for record in records] == [b"one"]
