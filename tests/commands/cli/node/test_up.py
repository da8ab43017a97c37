from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands import local_cluster
from support import command
from support.command import cute, start_cute
from support.up import free_port_range, running_up

pytestmark = pytest.mark.slow


@pytest.mark.real
async def test_up_prints_urls_and_one_ready_line_once_every_node_is_ready(tmp_path: Path) -> None:
    async with running_up(tmp_path, nodes=3) as up, aiohttp.ClientSession() as http:
        for url in up.urls:
            async with http.get(f"{url}/readyz") as answer:
                assert answer.status == 200
        assert [line.split() for line in up.lines] == [
            [node["id"], node["http"]] for node in up.ready["nodes"]
        ]
        assert up.ready["ready"] is True
        assert up.ready["leader"] in {"n1", "n2", "n3"}
        assert up.process.stdout is not None
        told = (await up.process.stdout.readline()).decode().strip()
        assert told.split("=")[1] == up.server.replace("http://", "")
        for node in up.ready["nodes"]:
            assert set(node) == {"id", "http", "raft", "pid", "data"}
            os.kill(node["pid"], 0)
            assert is_folder(node["data"])


@pytest.mark.real
async def test_signal_stops_all_nodes_and_data_survives_restart(tmp_path: Path) -> None:
    async with running_up(tmp_path, nodes=3) as up:
        async with AsyncClient(up.urls) as log:
            await log.create_stream("s")
            await log.produce("s", [b"a", b"b"])
        assert await up.stop(signal.SIGINT) == 0
        assert [node["id"] for node in up.ready["nodes"] if is_running(node["pid"])] == []

    async with running_up(tmp_path, nodes=3) as again, AsyncClient(again.urls) as log:
        records = await log.read("s", consistency="linearizable")
        assert [record.value for record in records] == [b"a", b"b"]
        assert (await log.produce("s", b"c")).first_offset == 2
        assert await again.stop(signal.SIGHUP) == 0  # the terminal was closed
        assert [node["id"] for node in again.ready["nodes"] if is_running(node["pid"])] == []


@pytest.mark.real
async def test_background_up_stops_on_sigint_from_a_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shell without a terminal starts background commands with SIGINT ignored."""
    ignoring = ["sh", "-c", 'trap "" INT; exec "$@"', "sh", *command.CUTE]
    monkeypatch.setattr(command, "CUTE", ignoring)
    async with running_up(tmp_path, nodes=1) as up:
        assert await up.stop(signal.SIGINT) == 0


@pytest.mark.real
async def test_killed_node_is_reported_and_the_others_keep_running(tmp_path: Path) -> None:
    async with running_up(tmp_path, nodes=3) as up:
        leader = up.node(up.ready["leader"])
        async with AsyncClient(up.urls) as log:
            await log.create_stream("s")
            await log.produce("s", b"before")
            os.kill(leader["pid"], signal.SIGKILL)
            assert up.process.stderr is not None
            async with asyncio.timeout(60):
                told = (await up.process.stderr.readline()).decode()
            assert f"{leader['id']} (pid {leader['pid']}) was killed by signal 9" in told
            advice = (await up.process.stderr.readline()).decode()
            assert (await log.produce("s", b"after")).first_offset == 1
            records = await log.read("s", consistency="linearizable")
            assert [record.value for record in records] == [b"before", b"after"]
            again = await start_cute(*shlex.split(advice.partition(": cute ")[2]))
            async with AsyncClient(leader["http"]) as one:
                assert (await one.stream("s")).name == "s"
            again.terminate()
            await again.communicate()


@pytest.mark.real
async def test_non_member_node_is_reported(tmp_path: Path) -> None:
    """With more nodes than the data has members,
    the cluster serves and reports why it is not ready."""
    async with running_up(tmp_path, nodes=1):
        pass
    async with running_up(tmp_path, nodes=2) as up:
        assert (up.ready["ready"], up.ready["leader"]) == (False, "n1")
        command = up.ready["waiting"]["n2"].split("`")[1]
        added = await cute(*command.split()[1:], "--server", up.server)
        assert added.code == 0
        assert up.process.stdout is not None
        async with asyncio.timeout(60):
            assert json.loads(await up.process.stdout.readline())["ready"] is True


@pytest.mark.real
async def test_too_few_nodes_for_the_data_are_reported(tmp_path: Path) -> None:
    async with running_up(tmp_path, nodes=2):
        pass
    base = free_port_range(1)
    ports = (f"--http-port={base}", f"--raft-port={base + 1}")
    process = await start_cute("up", "--nodes=1", f"--data={tmp_path}", "--json", *ports)
    assert process.stderr is not None
    try:
        async with asyncio.timeout(60):
            report = await process.stderr.readuntil(b"use --nodes 2, or another --data")
    finally:
        process.terminate()
        stdout, _ = await process.communicate()
    assert (b"no leader yet" in report, b"n1: " in report, stdout) == (True, True, b"")


async def test_node_refused_by_its_peers_is_detected_as_stuck(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refusal = {"n1": "refuses this node: n2 belongs to cluster c2"}
    answers = {
        "n1": (200, "n1", {"status": "ready"}),
        "n2": (503, "", {"reason": "no_leader", "detail": "it waits", "waits_for": refusal}),
    }
    monkeypatch.setattr(local_cluster, "query_readiness", lambda place: answers[place.id])
    places = [local_cluster.NodeLayout(name, 1, 2, "") for name in answers]
    running = SimpleNamespace(returncode=None)
    nodes = [local_cluster.NodeProcess(place, running) for place in places]
    found = await local_cluster.readiness_of(nodes)
    assert (found.leader, found.waiting, found.is_stuck) == ("n1", {"n2": "it waits"}, True)
    refusal["n1"] = "does not answer"
    assert not (await local_cluster.readiness_of(nodes)).is_stuck


@pytest.mark.real
async def test_leadership_can_be_transferred(tmp_path: Path) -> None:
    async with running_up(tmp_path, nodes=3) as up:
        other = next(n["id"] for n in up.ready["nodes"] if n["id"] != up.ready["leader"])
        done = await cute("cluster", "transfer", other, "--server", up.server)
        assert (done.code, done.stdout) == (0, f"{other} leads\n".encode())
        status = await cute("cluster", "status", "--server", up.server)
        assert status.stdout.decode().startswith(f"leader {other},")


def is_folder(path: str) -> bool:
    return os.path.isdir(path)


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
