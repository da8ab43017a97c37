"""Default reads while a node is cut off, and an operator's commands without a majority."""

from __future__ import annotations

import asyncio
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from cute_logger.client import AsyncClient, NoLeader
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.commands.cli.shared import connect
from cute_logger.node.requests.reads.freshness import LEVEL_TIMEOUT_S
from cute_logger.testing import CuteCluster
from support import command
from support.command import Finished

pytestmark = pytest.mark.slow


def cute(url: str, line: str) -> Finished:
    run = command.cute if line.startswith("tail") else command.cute_here  # a tail handles signals
    return asyncio.run(run(*line.split(), "--server", url))


@pytest.mark.parametrize("knows_others", [True, False])
def test_default_read_leaves_a_node_that_cannot_confirm_it(
    cute_cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch, knows_others: bool
) -> None:
    """The node would refuse only after 5 s, so the client must get no refusal."""
    writer = cute_cluster.client()
    writer.produce("stock", "old", key="k", create=True)
    cut_off, other = cute_cluster.followers
    reader = cute_cluster.client(cut_off, other) if knows_others else cute_cluster.client(cut_off)
    cute_cluster.partition([cut_off])
    attempt, outcomes = ClusterCaller._attempt, []

    async def record(*arguments: object) -> object:
        outcomes.append(outcome := await attempt(*arguments))
        return outcome

    monkeypatch.setattr(ClusterCaller, "_attempt", record)
    assert reader.get("stock", "k").value == b"old"
    assert len(outcomes) > 1
    assert not any(isinstance(outcome, NoLeader) for outcome in outcomes)


@pytest.mark.parametrize("stream", ["stock", "stock*"])
def test_tail_that_exits_sees_an_acknowledged_write(cute_cluster: CuteCluster, stream: str) -> None:
    log = cute_cluster.client()
    log.produce("stock", "old", create=True)
    cute_cluster.hold_back()
    log.produce("stock", "new")
    done = cute(cute_cluster.url(cute_cluster.followers[0]), f"tail {stream} -n 1 --format value")
    assert (done.stdout, done.stderr) == (b"new\n", "")


def test_held_follower_refuses_at_once_whatever_it_lacks(cute_cluster: CuteCluster) -> None:
    """After a wait of 5 s, the node's own refusal would not name the fault."""
    log = cute_cluster.client()
    log.create_stream("stock")
    cute_cluster.hold_back()
    log.lease("billing", "stock")  # an entry that changes no stream
    with pytest.raises(HTTPError) as refusal:
        urlopen(f"{cute_cluster.url(cute_cluster.followers[0])}/v1/streams/stock")
    with refusal.value as response:
        assert b"hold_back()" in response.read()


def test_operator_sees_the_state_without_a_majority(
    cute_cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = cute_cluster.client()
    log.produce("stock", "apples", key="k", create=True)
    log.create_index("stock", "by-key", "key")
    log.commit_offset("billing", "stock", 0)
    survivor, other = cute_cluster.followers
    url = cute_cluster.url(survivor)
    assert cute(url, "stream ls").stderr == ""
    cute_cluster.kill(cute_cluster.leader)
    cute_cluster.kill(other)
    monkeypatch.setattr(connect, "CONFIRMATION_S", 0.2)

    for line, shown in (
        ("stream ls", b"stock"),
        ("stream info stock", b"stock"),
        ("group ls", b"billing"),
        ("group show billing --json", b"stock"),
        ("index ls stock", b"by-key"),
        ("group dead-letters stock", b""),
        ("tail stock -n 1", b"apples"),
    ):
        done = cute(url, line)
        assert (done.code, shown in done.stdout) == (0, True), done.stderr
        assert done.stderr.count("the data may be old") == 1

    for line in "read stock", "get stock k", "search stock by-key=k", "export stock":
        assert b"apples" in cute(url, f"{line} --consistency local").stdout
    assert cute(url, "count stock --consistency local").stdout == b"1\n"
    cute_cluster.wait_until(lambda: b"may be old" in cute(url, "cluster status").stdout)

    monkeypatch.setitem(AsyncClient.__init__.__kwdefaults__, "timeout", 2 * LEVEL_TIMEOUT_S)
    refused = cute(url, "read stock")
    assert refused.code != 0
    assert "--consistency local" in refused.stderr
    refused = cute(url, "produce stock --value pears")
    assert refused.code != 0
    assert "consistency" not in refused.stderr
