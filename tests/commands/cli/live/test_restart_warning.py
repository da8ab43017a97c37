"""The commands that precede a restart warn of a node that would not start again."""

from __future__ import annotations

from pathlib import Path

import pytest

from cute_logger.testing.cluster import ProcessCluster
from support.command import Finished, cute_here
from support.waiting import until

pytestmark = [pytest.mark.real, pytest.mark.slow]


async def test_node_with_unusable_certificate_files_is_named(tmp_path: Path) -> None:
    async with ProcessCluster.running(tmp_path, count=3, tls=True) as cluster:
        leader = await cluster.leader()
        healthy, broken = sorted({"n1", "n2", "n3"} - {leader})
        ca = cluster.variables["CUTE_CA"]

        async def run(*words: str) -> Finished:
            return await cute_here("cluster", *words, "--server", cluster.url(leader), CUTE_CA=ca)

        async def says_yes(node: str) -> Finished | None:
            done = await run("can-stop", node)
            return done if done.code == 0 else None

        async def warns(*words: str) -> Finished | None:
            done = await run(*words, broken)
            return done if done.code == 0 and done.stderr else None

        async def is_reported_by_doctor() -> bool:
            done = await cute_here("doctor", "--server", cluster.url(leader), CUTE_CA=ca)
            return b"must not be restarted" in done.stdout

        Path(ca).with_name(f"{broken}-key.pem").unlink()
        await until(is_reported_by_doctor)
        warning = f"cute: warning: {broken} keeps its old certificate, and must not be restarted: "
        checked = await until(lambda: warns("can-stop"))
        assert checked.stderr.startswith(f"{warning}tls_key: ")
        assert (checked.stdout[:5], b"restarted" in checked.stdout) == (b"yes: ", False)
        assert (await until(lambda: says_yes(healthy))).stderr == ""
        assert (await until(lambda: warns("drain"))).stderr == checked.stderr
