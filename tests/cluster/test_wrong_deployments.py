"""`cute doctor` names the cause of a deployment mistake, and its advice works."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.testing.cluster import ProcessCluster
from support.certificates import certified
from support.command import cute_here, start_cute
from support.doctor import ignoring_latency
from support.processes import http, prepare_to_grow
from support.waiting import DEADLINE_S, until

from .test_doctor import finds


class Deployment(ProcessCluster):
    def start_with(self, name: str, *flags: str) -> None:
        self._settings = flags  # the last of two flags wins
        self.start(name)

    async def doctor_says(self, text: str, *options: str) -> str:
        async def said() -> str:
            with ignoring_latency():
                done = await cute_here("doctor", "--server", ",".join(self.urls), *options)
            return done.stdout.decode() if text.encode() in done.stdout else ""

        return await until(said, f"doctor to say {text}")


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Deployment]:
    cluster = Deployment(tmp_path, 2)
    yield cluster
    cluster.kill(*cluster.processes)


async def test_blocked_raft_port_is_named_and_no_sound_node(pair: Deployment) -> None:
    pair.start_with("n1")
    pair.start_with("n2", "--raft", f"127.0.0.2:{pair.raft['n2']}")
    said = await pair.doctor_says(f"present: n2 ({pair.url('n2')})")
    assert f"127.0.0.1:{pair.raft['n2']}: connection refused" in said
    assert not re.search(r"cluster add|n1 \(", said)


async def test_http_ports_in_the_cluster_list_are_named(pair: Deployment) -> None:
    listed = ",".join(f"{name}=127.0.0.1:{port}" for name, port in pair.http.items())
    for name in pair.http:
        pair.start_with(name, "--cluster", listed)
    assert "cluster add" not in await pair.doctor_says("it is an HTTP port")


async def test_node_that_never_joined_is_a_finding_until_it_is_added(pair: Deployment) -> None:
    pair.initial_members = ["n1"]
    pair.start("n1")
    await prepare_to_grow(pair)
    pair.initial_members = ["n1", "n2"]
    pair.start("n2")
    reason = (await finds(pair, 1, "not_a_member"))["findings"][0]["reason"]
    (advice,) = re.findall(r"`cute (.+?)`", reason)
    assert (await cute_here(*advice.split(), "--server", pair.url("n1"))).code == 0
    await finds(pair, 0, None)


async def test_node_that_waits_to_be_added_is_a_note(pair: Deployment) -> None:
    pair.initial_members = ["n1"]
    pair.start()
    said = await pair.doctor_says("n2 is not a member of the cluster of n1")
    assert said.startswith("fine")


async def test_removed_node_is_told_to_stop(pair: Deployment) -> None:
    pair.start()
    leader = await pair.leader()
    (removed,) = pair.http.keys() - {leader}
    assert (await cute_here("cluster", "remove", removed, "--server", pair.url(leader))).code == 0
    advice = f"{removed} was removed from its cluster: stop it"
    said = await pair.doctor_says(advice)
    assert not re.search("cluster add|first-start", said)
    await until(lambda: advice in pair.log_of(removed), "the advice in the node's log")


async def test_adding_a_node_by_its_http_port_says_why_it_waits(pair: Deployment) -> None:
    pair.initial_members = ["n1"]
    pair.start("n1")
    await prepare_to_grow(pair)
    pair.start("n2")
    await pair.doctor_says("n2 is not a member of the cluster of n1")
    words = "cluster", "add", "n2", f"127.0.0.1:{pair.http['n2']}", "--timeout=600"
    adding = await start_cute(*words, "--server", pair.url("n1"))
    try:
        async with asyncio.timeout(DEADLINE_S):
            while b"it is an HTTP port" not in (line := await adding.stderr.readline()):
                assert line, "the command has ended"
        assert line.startswith(b"waiting for n2: ")
    finally:
        adding.kill()
        await adding.wait()


async def test_follower_reports_that_it_cannot_forward(pair: Deployment) -> None:
    for name, port in pair.http.items():
        pair.start_with(name, "--http-advertise", f"http://127.0.0.2:{port}")
    leader = await pair.leader()
    (follower,) = map(pair.url, pair.http.keys() - {leader})
    said = await pair.doctor_says(f"{leader} responds at {pair.url(leader)}, but not")
    assert re.search(r"`http_advertise`.*\n.*settings\.md", said)
    assert (await http("PUT", f"{follower}/v1/streams/secret", json={}))[0] == 503
    _, status, _ = await http("GET", f"{follower}/v1/cluster")
    assert ("cannot_forward", leader) in [(f["code"], f["node"]) for f in status["findings"]]
    assert "secret" not in str(status)


async def test_another_ca_is_named(tmp_path: Path) -> None:
    for folder in ("a", "b"):
        certified(tmp_path / folder, "n1", "n2")
    pair = Deployment(tmp_path, 2, certificates=tmp_path / "a")
    try:
        pair.start("n1")
        pair._certificates = tmp_path / "b"
        pair.start("n2")
        said = await pair.doctor_says(f"{pair.raft['n2']}: TLS fails", f"--ca={tmp_path}/a/ca.pem")
        assert "n1 (" not in said
        pair.kill("n2")
        said = await pair.doctor_says("unknown: ", f"--ca={tmp_path}/b/ca.pem")
        assert "runbooks/certificates.md" in said
    finally:
        pair.stop()
