"""A node and the commands for its folder work within a low limit of open files."""

from __future__ import annotations

import asyncio
import resource
import signal
import sys
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.replication.runtime import descriptors
from support.ports import free_ports

from .test_node_process import DEADLINE_S, ended, process

pytestmark = pytest.mark.slow

LIMIT = 256
STREAMS = [f"s{number}" for number in range(LIMIT + 20)]
INDEXED = STREAMS[1 : LIMIT // 3 + 10]
"""The indexed streams: enough to exceed the limit, at three descriptors per open tree."""
VALUE = b"x" * 5000
"""A value larger than the offset index's interval, so that each segment has an index."""


def limit_files() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (LIMIT, LIMIT))


async def cute(*arguments: object) -> None:
    command = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("cute"),
        *map(str, arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        preexec_fn=limit_files,
    )
    output, _ = await command.communicate()
    assert command.returncode == 0, output


@pytest.mark.parametrize("limit", [256, 1024, 4096, 5120, 65_536, 1 << 20])
def test_descriptor_shares_fit_the_open_file_limit(limit: int) -> None:
    shares = descriptors.descriptor_shares(limit)
    files = descriptors.OWN_FILES + shares.stores + descriptors.FILES_PER_TREE * shares.trees
    sockets = 3 * shares.strangers + shares.connections + shares.refused + shares.forwards
    assert files + sockets <= limit
    assert descriptors.limit_for(shares.connections) <= max(limit, 1024)


@pytest.mark.real
async def test_more_streams_and_connections_than_open_files(tmp_path: Path) -> None:
    ports = free_ports(2)
    url, data = f"http://127.0.0.1:{ports[0]}", tmp_path / "n1"

    async def fill(client: AsyncClient, names: list[str]) -> None:
        for name in names:
            await client.create_stream(name)
            if name in INDEXED:
                await client.create_index(name, "by-key", on="key")
            for _ in range(2):
                await client.produce(name, [Record(VALUE, key=name)])

    async with process(data, ports, preexec_fn=limit_files) as node, AsyncClient(url) as client:
        await client.create_stream(STREAMS[0])
        cluster_id = (await client.cluster()).cluster_id
        idle = [await asyncio.open_connection("127.0.0.1", ports[0]) for _ in range(2 * LIMIT)]
        await asyncio.gather(*(fill(client, STREAMS[first::4]) for first in range(4)))
        async with asyncio.timeout(DEADLINE_S):
            while not (used := (await client.cluster()).nodes[0].open_files):
                await asyncio.sleep(0.05)
        assert used < LIMIT
        node.kill()
        _, logged = await ended(node)
        assert [line for line in logged if line["level"] in ("error", "critical")] == []
        for _, writer in idle:
            writer.close()

    async with process(data, ports, preexec_fn=limit_files) as node, AsyncClient(url) as client:
        await client.produce(STREAMS[0], [VALUE])
        for name in INDEXED:
            async with asyncio.timeout(DEADLINE_S):
                while (await client.indexes(name))[0].state != "ready":
                    await asyncio.sleep(0.05)
        for name in INDEXED:
            assert (await client.get(name, name)).offset == 1
        await cute("--server", url, "backup", "create", tmp_path / "backups")
        node.send_signal(signal.SIGTERM)
        assert (await ended(node))[0] == 0
    members = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{ports[1]}")
    await cute("recover", "force", data, *members, "--confirm", cluster_id)
    await cute("log", "verify", data)

    restored = tmp_path / "restored"
    await cute("backup", "restore", tmp_path / "backups", "--data", restored, *members)
    async with process(restored, ports, preexec_fn=limit_files), AsyncClient(url) as client:
        for name in STREAMS[1:]:
            assert [each.value for each in await client.read(name, 0)] == [VALUE] * 2
