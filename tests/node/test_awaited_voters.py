"""A restored or recovered cluster serves programs only once a majority of its voters has joined."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgpack
import pytest

from cute_logger.client import AsyncClient
from cute_logger.common.frames import FOLLOW
from cute_logger.node.config import NodeConfig
from cute_logger.node.requests.reads import freshness
from cute_logger.replication import levels
from cute_logger.replication.config import address_text
from support.command import Finished, cute, cute_here
from support.door import append, batch, door, frame
from support.kafka import kafka
from support.waiting import DEADLINE_S, until

from .conftest import Node, leading, node_config, serving

pytestmark = pytest.mark.slow

ORDERS = "/v1/streams/orders"


class Recovered:
    """The settings of three nodes, of which n1 has the data of a lost cluster."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        alone = {name: node_config(folder, data=str(folder / name)) for name in ("n1", "n2", "n3")}
        members = {name: config.raft for name, config in alone.items()}
        self.configs = {
            name: replace(config, id=name, cluster=members) for name, config in alone.items()
        }
        self.output = ""

    async def create(self, way: str) -> None:
        """Fill a cluster of one, and make n1 from it by `way`: "restore" or "force"."""
        first, backups = self.configs["n1"], str(self.folder / "backups")
        data = first.data if way == "force" else str(self.folder / "lost")
        async with leading(node_config(self.folder, data=data)) as old:
            await until(lambda: old.replica.status.feature_level == levels.NEWEST_LEVEL)
            for stream in ("orders", "mistake"):
                await old.create(stream)
                await old.append(stream, "a", "b")
                offset = f"/v1/groups/g/streams/{stream}/offset"
                await old.call("PUT", offset, status=200, json={"offset": 0})
            await succeeding(old.config, "backup", "create", backups)
            old_id = old.replica.status.cluster_id
        listed = ",".join(f"{name}={address_text(at)}" for name, at in first.cluster.items())
        words = {
            "restore": ("backup", "restore", backups, f"--data={first.data}"),
            "force": ("recover", "force", data, f"--confirm={old_id}", "--even-if-running"),
        }[way]
        done = await cute_here(*words, "--id=n1", f"--cluster={listed}")
        assert done.code == 0, done.stderr
        self.output = done.stdout.decode()


@asynccontextmanager
async def waiting(folder: Path, way: str = "restore") -> AsyncIterator[tuple[Recovered, Node]]:
    recovered = Recovered(folder)
    await recovered.create(way)
    async with leading(recovered.configs["n1"]) as node:
        yield recovered, node


@pytest.fixture
async def alone(tmp_path: Path) -> AsyncIterator[Node]:
    """The restored node n1, without the other two."""
    async with waiting(tmp_path) as (_, node):
        yield node


async def succeeding(config: NodeConfig, *words: str) -> Finished:
    done = await cute_here(*words, "--server", config.http_url)
    assert done.code == 0, done.stderr
    return done


async def refusal_of_append(node: Node) -> dict[str, object]:
    body = {"records": [{"value": "early"}]}
    return await node.refused("POST", f"{ORDERS}/records", "not_ready", json=body)


async def kafka_groups(node: Node) -> list[str]:
    async with kafka(node.config.http) as end:
        return [each["group"] for each in (await end.ask("ListGroups", 2))["groups"]]


async def values(node: Node, **query: str) -> list[str]:
    return [record["value"] for record in (await node.read("orders", **query))["records"]]


@pytest.mark.parametrize("way", ["restore", "force"])
async def test_cluster_serves_once_a_majority_has_joined(tmp_path: Path, way: str) -> None:
    async with waiting(tmp_path, way) as (recovered, node), AsyncExitStack() as others:
        assert "once a majority of its voters has joined" in recovered.output
        await node.restart()
        refusal = await refusal_of_append(node)
        assert refusal["reason"] == "awaiting_voters"
        assert refusal["waits_for"] == {"n2": "cannot be reached", "n3": "cannot be reached"}
        assert "once 2 of its 3 voters have joined" in str(refusal["detail"])
        assert "Start them with empty folders" in str(refusal["detail"])
        assert "`cute cluster remove n2` or `cute cluster remove n3`" in str(refusal["detail"])
        probe = await node.refused("GET", "/readyz", "not_ready")
        assert (probe["reason"], probe["waits_for"]) == ("awaiting_voters", refusal["waits_for"])

        second = await others.enter_async_context(serving(recovered.configs["n2"]))
        await second.recover()
        async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as client:
            receipt = await client.produce("orders", "c")
            assert second.replica.status.last_index >= receipt.index
            assert [each.value for each in await client.read("orders")] == [b"a", b"b", b"c"]
            assert (await client.cluster()).waits_for == {}
        await node.call("GET", "/readyz", status=200)


async def test_programs_are_refused_in_every_protocol(alone: Node) -> None:
    for method, path in [
        ("PUT", "/v1/streams/new"),
        ("POST", "/v1/tx"),
        ("PUT", "/v1/groups/g/streams/orders/offset"),
        ("POST", "/v1/groups/g/streams/orders/lease"),
        ("POST", "/v1/groups/g/streams/orders/jobs"),
        ("GET", f"{ORDERS}/records"),
        ("GET", f"{ORDERS}/records?wait_ms=1"),
        ("GET", f"{ORDERS}/keys/k"),
        ("GET", f"{ORDERS}/counts"),
        ("GET", "/v1/log?streams=orders"),
    ]:
        assert (await alone.refused(method, path, "not_ready"))["reason"] == "awaiting_voters", path
    for path, kind, body in [
        (f"{ORDERS}/records", "application/x-ndjson", b'"early"\n'),
        ("/v1/logs/lines?stream=orders", "text/plain", b"early\n"),
        ("/v1/logs/lines?stream=new", "text/plain", b"early\n"),
    ]:
        headers = {"Content-Type": kind}
        refusal = await alone.refused("POST", path, "not_ready", data=body, headers=headers)
        assert refusal["reason"] == "awaiting_voters", path
    async with door(alone.config.http) as framed:
        await framed.frame()  # the greeting
        follow = frame(2, FOLLOW, msgpack.packb({"stream": "orders", "credit": 1 << 20}))
        framed.send(append(1, batch(b"early")), follow)
        refusals = [each.problem()["reason"] for each in (await framed.frames(2)).values()]
        assert refusals == ["awaiting_voters"] * 2
    with pytest.raises((ConnectionError, EOFError)):
        await kafka_groups(alone)
    assert await values(alone, consistency="local") == ["a", "b"]


async def test_operators_commands_work_meanwhile(alone: Node, tmp_path: Path) -> None:
    config = alone.config
    status = await succeeding(config, "cluster", "status")
    assert b"programs are refused until" in status.stdout
    assert b"n1 waits for n3: it cannot be reached" in status.stdout
    doctor = await cute_here("doctor", "--json", "--server", config.http_url)
    outages = [each["code"] for each in json.loads(doctor.stdout)["findings"] if each["is_down"]]
    assert (doctor.code, outages) == (2, ["awaiting_voters"])

    await succeeding(config, "token", "create", "app", "--role=read")
    await succeeding(config, "token", "revoke", "app")
    for _ in range(2):
        await succeeding(config, "backup", "create", str(tmp_path / "backups"))
    own = f"--cluster-id={alone.replica.status.cluster_id}"
    await succeeding(config, "backup", "verify", str(tmp_path / "backups"), own)
    await succeeding(config, "stream", "trim", "orders", "--before=1", "--yes")
    now = datetime.now(UTC).isoformat(timespec="milliseconds")
    await succeeding(config, "stream", "trim", "mistake", f"--before={now}", "--yes")
    await succeeding(config, "stream", "alter", "orders", "--config=retention.ms=7d", "--yes")
    await succeeding(config, "stream", "rm", "mistake", "--yes")
    assert b"mistake" not in (await succeeding(config, "stream", "ls")).stdout
    assert await values(alone, consistency="local") == ["b"]
    await refusal_of_append(alone)


@pytest.mark.real
async def test_cute_read_waits_unless_it_is_local(alone: Node) -> None:
    read = await succeeding(alone.config, "read", "orders", "--consistency=local")
    assert b"b" in read.stdout
    reading = asyncio.create_task(cute("read", "orders", "--server", alone.config.http_url))
    refused = ("/v1/streams/{stream}/records", "GET", "5xx")
    await until(lambda: reading.done() or alone.context.traffic.requests[refused])
    assert not reading.done()
    for name in ("n2", "n3"):
        await alone.replica.members.remove(name, timeout_s=DEADLINE_S)
    assert (await reading).stdout == read.stdout


async def test_removals_lower_the_majority(alone: Node) -> None:
    await succeeding(alone.config, "cluster", "remove", "n3")
    refusal = await refusal_of_append(alone)
    assert "once 2 of its 2 voters have joined" in str(refusal["detail"])
    assert refusal["waits_for"] == {"n2": "cannot be reached"}
    await succeeding(alone.config, "cluster", "remove", "n2")
    await alone.append("orders", "c")
    assert await values(alone) == ["a", "b", "c"]
    assert await kafka_groups(alone) == ["g"]


async def test_node_of_another_cluster_is_named(tmp_path: Path) -> None:
    async with waiting(tmp_path) as (recovered, node):
        config = recovered.configs["n2"]
        async with leading(replace(config, cluster={"n2": config.raft})) as other:
            expected = f"runs as a node of another cluster, {other.replica.status.cluster_id}"
            await until(lambda: node.replica.status.waits_for()["n2"] == expected)
            await refusal_of_append(node)


async def test_state_below_the_level_does_not_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "AWAITED_VOTERS", levels.NEWEST_LEVEL + 1)
    async with waiting(tmp_path) as (recovered, node):
        assert "n1 acknowledges appends alone" in recovered.output
        await node.append("orders", "c")


@pytest.mark.parametrize(
    ("method", "path", "options"),
    [
        ("POST", "/v1/logs/lines?stream=orders", {"data": "early\n"}),
        ("POST", f"{ORDERS}/records", {"data": "early\n"}),
        ("POST", f"{ORDERS}/records?create=1", {"json": {"records": [{"value": "early"}]}}),
        (
            "POST",
            "/v1/tx",
            {"json": {"appends": [{"stream": "orders", "records": [{"value": "early"}]}]}},
        ),
        ("PUT", "/v1/groups/g/streams/orders/offset", {"json": {"offset": 1}}),
        ("PUT", "/v1/streams/new", {"json": {}}),
    ],
)
async def test_write_that_arrives_before_the_folder_is_open_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, path: str, options: dict[str, Any]
) -> None:
    monkeypatch.setattr(freshness, "_START_S", DEADLINE_S)
    recovered = Recovered(tmp_path)
    await recovered.create("force")
    async with serving(recovered.configs["n1"]) as node:
        early = asyncio.create_task(node.call(method, path, status=503, **options))
        await until(lambda: early.done() or node.context.in_flight)
        await node.recover()
        assert (await early)["reason"] == "awaiting_voters"
