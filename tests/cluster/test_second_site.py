"""Site failover to a learner: the old cluster is fenced, and can rejoin or be unfenced."""

from __future__ import annotations

import json
import logging
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from support import netns
from support.command import cute_here
from support.extent import extent
from support.lost_site import Story
from support.processes import http
from support.runbooks import Runbook
from support.two_sites import FAR, FIRST, TwoSites, two_sites
from support.waiting import until


@pytest.mark.parametrize("round_trip_s", extent([None], [None, 0.08]))
async def test_site_failover_and_failback(tmp_path: Path, round_trip_s: float | None) -> None:
    """Runs on loopback and in namespaces; `make load NAME=second-site` also checks the times."""
    if round_trip_s is not None and (reason := netns.why_not()):
        pytest.skip(reason)
    async with two_sites(tmp_path, round_trip_s) as sites:
        story = Story(sites, Runbook("site-lost", sites.cluster))
        await story.play(mib=1, steady_s=0, cut_s=0.5, has_disks=True)
        # A planned switch-over, and the runbook's way back over a narrow link.
        server = "--server", ",".join(sites.cluster.urls)
        moved = await cute_here("cluster", "failback", f"{FAR}={sites.raft_of(FAR)}", *server)
        assert moved.code == 0, moved.stderr
        assert "voters: n1; " in await story.book.do()
        assert "voters: n1, n2, n3; learners: n4" in await story.book.do()
    assert story.figures["the metric had said, s"] > 0


async def take_over(sites: TwoSites, old: str, *options: str) -> str:
    folder, members = str(sites.cluster.data_of(FAR)), f"{FAR}={sites.raft_of(FAR)}"
    asked = ("recover", "force", folder, "--id", FAR, "--cluster", members, "--confirm", old)
    done = await cute_here(*asked, "--json", *options)
    assert done.code == 0, done.stderr
    sites.cluster.start(FAR)
    return str(json.loads(done.stdout)["new_cluster_id"])


async def finding(sites: TwoSites, code: str, *names: str) -> dict[str, Any]:
    async def found() -> dict[str, Any] | None:
        urls = ",".join(map(sites.cluster.url, names))
        said = json.loads((await cute_here("doctor", "--json", "--server", urls)).stdout)
        return next((said | each for each in said["findings"] if each["code"] == code), None)

    return dict(await until(found, f"the doctor to find {code}"))


async def test_two_clusters_are_named_and_a_fence_can_be_lifted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with two_sites(tmp_path) as sites, AsyncClient(sites.cluster.urls, timeout=120) as log:
        cluster, folder = sites.cluster, sites.cluster.data_of(FAR)
        await log.create_stream("s")
        await sites.add_learner()
        old = (await log.cluster()).cluster_id or ""

        async def is_in_status() -> bool:
            status = await cute_here(
                "cluster", "status", "--server", cluster.url(await cluster.leader())
            )
            return (
                re.search(rf"^{FAR} is .+ and .+ behind$", status.stdout.decode(), re.M) is not None
            )

        await until(is_in_status, "the learner's lag")

        # A learner without a leader stays ready for local reads.
        cluster.kill(*FIRST)

        async def is_alone() -> Any:
            code, ready, _ = await http("GET", f"{cluster.url(FAR)}/readyz")
            assert code == 200
            return ready.get("lag_ms")

        assert await until(is_alone, "the learner to lose its leader") < 600_000
        assert await sites.metric(FAR, "cute_ready") == 0

        # A rehearsal stops nothing, and whoever meets both clusters says so.
        cluster.kill(FAR)
        shutil.copytree(folder, tmp_path / "learner")
        rehearsed = await take_over(sites, old, "--rehearsal")
        cluster.start(*FIRST)
        async with AsyncClient([cluster.url(name) for name in FIRST], timeout=120) as first:
            await first.produce("s", "old")
        assert rehearsed in (await finding(sites, "two_clusters", *FIRST, FAR))["reason"]
        async with AsyncClient([cluster.url("n1"), cluster.url(FAR)], timeout=120) as both:

            async def has_warned() -> bool:
                await both.streams()
                return "found two clusters" in caplog.text

            caplog.clear()
            with caplog.at_level(logging.WARNING):
                await until(has_warned, "the client's warning")

        # A take-over stops the old cluster, and a client of that goes on with the new one.
        cluster.kill(FAR)
        shutil.rmtree(folder)
        (tmp_path / "learner").rename(folder)
        new = await take_over(sites, old, "--even-if-running")

        async def are_fenced() -> bool:
            return all([await sites.metric(name, "cute_fenced") for name in FIRST])

        await until(are_fenced, "the fence")
        assert (await finding(sites, "fenced", *FIRST))["verdict"] == "down"
        assert (await finding(sites, "fenced", *FIRST, FAR))["verdict"] == "attention"
        assert old in (await finding(sites, "other_cluster", FAR))["reason"]
        assert await sites.metric(FAR, "cute_other_cluster_nodes")
        assert (await http("GET", f"{cluster.url('n1')}/readyz"))[1]["reason"] == "fenced"
        records = f"{cluster.url('n1')}/v1/streams/s/records"
        for method, body in (("GET", None), ("POST", {"records": [{"value": "late"}]})):
            code, problem, _ = await http(method, records, json=body)
            assert (code, problem["side_effect"]) == (503, "none")
            assert "is fenced" in problem["detail"]
        assert (await log.produce("s", "new")).first_offset == 0

        book = Runbook("two-clusters", cluster, {"NEW_CLUSTER_ID": new})
        assert "n1 is fenced" in await book.do(code=1)
        cluster.kill()
        refused = await cute_here("recover", "unfence", str(cluster.data_of("n1")))
        assert (refused.code, f"--confirm {new}" in refused.stderr) == (2, True)
        await book.do()
        cluster.start(*FIRST)
        await cluster.leader()
        assert [record.value for record in await log.read("s")] == [b"old"]
