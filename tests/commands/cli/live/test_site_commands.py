"""Commands that must not change the wrong cluster, and `cute cluster failback`."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cute_logger.node.config import NodeConfig
from cute_logger.node.replica_settings import replica_config
from cute_logger.replication.replica import Replica
from support.certificates import certified, settings_of
from support.command import Finished, cute_here
from support.ports import free_ports

from ....node.conftest import Node, node_config, serving


def raft_of(node: Node) -> str:
    return "{}:{}".format(*node.config.raft)


def roles_in(node: Node) -> dict[str, str]:
    return {each.id: each.role for each in node.replica.status.cluster().nodes}


async def test_member_commands_refuse_when_two_clusters_respond(
    start_node: Callable[..., Any], tmp_path: Path
) -> None:
    nodes = [await start_node(data=str(tmp_path / name)) for name in ("reinstalled", "real")]
    for node in nodes:
        await node.prepare_to_grow()
        await node.create("s")
    urls, address = [node.config.http_url for node in nodes], f"127.0.0.1:{free_ports(1)[0]}"
    add = ("add", "n2", address, "--role", "learner")
    others = [(verb, "n1") for verb in ("remove", "transfer", "drain", "undrain")]
    for words in (add, ("failback", f"n2={address}"), *others):
        done = await cute_here("cluster", *words, "--server", ",".join(urls))
        assert (done.code, "two clusters respond" in done.stderr) == (1, True), words
        assert all(node.replica.status.cluster_id in done.stderr for node in nodes)
    assert [roles_in(node) for node in nodes] == [{"n1": "voter"}] * 2

    done = await cute_here("cluster", "failback", f"n1={raft_of(nodes[0])}", "--server", urls[0])
    assert (done.code, "have bootstrapped an empty cluster" in done.stderr) == (1, True)
    assert (await cute_here("cluster", *add, "--server", f"{urls[1]},{urls[1]}/")).code == 0


async def test_failback_promotes_no_node_until_all_have_caught_up_and_can_be_repeated(
    node: Node, joining: Callable[..., Any], tmp_path: Path
) -> None:
    await node.prepare_to_grow()
    await node.create("s")
    await node.append("s", "a")
    async with (
        joining(node.config, "n2", tmp_path) as n2,
        joining(node.config, "n3", tmp_path) as n3,
    ):

        async def fail_back(*flags: str) -> Finished:
            nodes, url = f"n2={raft_of(n2)},n3={raft_of(n3)}", node.config.http_url
            return await cute_here("cluster", "failback", nodes, "--server", url, *flags)

        await n3.replica.stop()
        n3.context.replica = None
        for name, each in (("n2", n2), ("n3", n3)):
            await node.replica.members.add(name, each.config.raft, "learner", timeout_s=60)
        await node.until(lambda: n2.replica.status.ready)
        refused = await fail_back("--timeout", "0.5")
        assert (refused.code, "n3, so no node was promoted" in refused.stderr) == (1, True)
        assert roles_in(node) == {"n1": "voter", "n2": "learner", "n3": "learner"}

        await n3.recover()
        done = await fail_back("--json")
        assert done.code == 0, done.stderr
        assert json.loads(done.stdout) == {
            "leader": "n2",
            "voters": ["n2", "n3"],
            "learners": ["n1"],
        }
        assert [each["value"] for each in (await n3.read("s"))["records"]] == ["a"]


@pytest.mark.slow
async def test_failback_that_times_out_names_the_runbook_whose_steps_then_work(
    node: Node, joining: Callable[..., Any], tmp_path: Path
) -> None:
    await node.prepare_to_grow()
    await node.create("s")
    async with (
        joining(node.config, "n2", tmp_path) as n2,
        joining(node.config, "n3", tmp_path) as n3,
    ):
        one, both = f"n2={raft_of(n2)}", f"n2={raft_of(n2)},n3={raft_of(n3)}"
        server = "--server", node.config.http_url
        for each in n2, n3:
            config = each.config
            await node.replica.members.add(config.id, config.raft, "learner", timeout_s=60)
        await node.until(lambda: n2.replica.status.ready and n3.replica.status.ready)
        core = node.replica._engine.core
        core.hold_promotions(lambda _: True)
        late = await cute_here("cluster", "failback", both, *server, "--timeout", "2")
        assert late.code == 3, late.stderr
        assert "site-lost.md#failback-over-a-narrow-link" in late.stderr

        removed = await cute_here("cluster", "remove", "n3", *server)
        assert removed.code == 0, removed.stderr
        core.hold_promotions(lambda _: False)
        for nodes in one, both:
            done = await cute_here("cluster", "failback", nodes, *server)
            assert done.code == 0, done.stderr
        assert roles_in(n2) == {"n1": "learner", "n2": "voter", "n3": "voter"}


@asynccontextmanager
async def leading(config: NodeConfig) -> AsyncIterator[Node]:
    """Run a cluster of one node, with TLS on its Raft port too."""
    async with serving(config) as node:
        replica = await Replica.start(
            replica_config(config, node.context.certificates, node.context.access.root_keys)
        )
        node.context.replica = node.replica = replica
        await node.lead()
        await node.until(lambda: replica.status.cluster().cluster_id is not None)
        yield node


@pytest.mark.real
async def test_force_asks_tls_voters_over_http(tmp_path: Path) -> None:
    certified(tmp_path / "certs", "n1")
    config = node_config(tmp_path, **settings_of(tmp_path / "certs", "n1"))
    async with leading(config) as node:
        old, members = str(node.replica.status.cluster_id), f"n1={raft_of(node)}"
    copy = shutil.copytree(config.data, tmp_path / "copy")

    async def forced(*flags: str) -> Finished:
        words = ("force", str(copy), "--id", "n1", "--cluster", members, "--confirm", old)
        return await cute_here("recover", *words, "--server", config.http_url, *flags)

    trusting = ("--ca", str(tmp_path / "certs" / "ca.pem"))
    async with leading(config):
        assert "may be running: its voters n1 accept" in (await forced()).stderr
        assert "is running: its voters n1 have a leader" in (await forced(*trusting)).stderr
    async with leading(replace(config, data=str(tmp_path / "reinstalled"))):
        done = await forced(*trusting)
    assert done.code == 0, done.stderr


@pytest.mark.real
async def test_force_does_not_take_a_port_forwarder_for_a_voter(tmp_path: Path) -> None:
    """A forwarder accepts connections and closes them if the node behind it is gone."""
    config = node_config(tmp_path)
    async with leading(config) as node:
        old, members = str(node.replica.status.cluster_id), f"n1={raft_of(node)}"
    async with await asyncio.start_server(lambda _, writer: writer.close(), *config.raft):
        words = ("force", config.data, "--id", "n1", "--cluster", members, "--confirm", old)
        done = await cute_here("recover", *words, "--server", config.http_url)
    assert done.code == 0, done.stderr
