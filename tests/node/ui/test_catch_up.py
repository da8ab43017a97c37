"""Status, doctor and the web UI show a real catch-up, also under a leader of the newest release."""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace
from pathlib import Path
from random import Random

from cute_logger import AsyncClient
from cute_logger.common.units import KiB, MiB
from cute_logger.testing.cluster import ProcessCluster
from support.browser import ONE_LOOP, wait_for_addresses
from support.builds import command_of
from support.command import cute_here
from support.processes import PATIENT, http
from support.releases import BY_VERSION, NEWEST
from support.waiting import until

pytestmark = ONE_LOOP

SHORT_LOG = ("--wal-retain-bytes=0", "--wal-segment-bytes=1MiB", "--checkpoint-bytes=1MiB")
PROGRESS = r"n3 is catching up: it has fetched .+ of [\d.]+ MiB \(\d+%\), about .+ left"


async def test_progress_is_shown_until_the_catch_up_ends(
    tmp_path: Path, visit, monkeypatch
) -> None:
    cluster = ProcessCluster(tmp_path, 3, (*PATIENT, *SHORT_LOG))
    cluster.initial_members = ["n1", "n2"]
    cluster.sites["n2"] = replace(cluster.sites["n2"], prefix=command_of(BY_VERSION[NEWEST]))
    server = cluster.url("n1")
    monkeypatch.setenv("CUTE_CATCHUP_BYTES_PER_S", "256KiB")
    try:
        cluster.start("n1", "n2")
        await cluster.leader()
        first_log = min((cluster.data_of("n2") / "wal").glob("0*"))
        async with AsyncClient(server) as log:
            await log.transfer_leadership("n2")
            await log.create_stream("orders")
            for seed in range(48):
                await log.produce("orders", Random(seed).randbytes(512 * KiB))
            await until(lambda: not first_log.exists())
            cluster.start("n3")
            await log.add_member("n3", f"127.0.0.1:{cluster.raft['n3']}", "learner")

        await asyncio.to_thread(wait_for_addresses, cluster)
        tab = await visit(server, starting=[cluster.url("n3")])
        shown = tab.locator('[data-node="n3"] .catch-up')
        await shown.get_by_text(re.compile(r"of [\d.]+ MiB.* about .+ left")).wait_for()
        assert 0 < await shown.locator("progress").evaluate("bar => bar.position") < 1

        for command in (["cluster", "status"], ["doctor"]):
            done = await cute_here(*command, "--server", server)
            assert re.search(PROGRESS, done.stderr)
            assert b"has fetched" not in done.stdout  # piped output has only the table
        done = await cute_here("cluster", "status", "--json", "--server", server)
        catch_up = json.loads(done.stdout)["nodes"][2]["catch_up"]
        assert 0 < catch_up["fetched_bytes"] < catch_up["total_bytes"] < 25 * MiB

        _, released, _ = await http("GET", f"{cluster.url('n2')}/v1/cluster")
        assert released["nodes"][1]["version"] == NEWEST
        assert released["nodes"][2]["has_caught_up"] is False  # it has read the same report

        cluster.kill("n3")
        monkeypatch.delenv("CUTE_CATCHUP_BYTES_PER_S")
        cluster.start("n3")
        await cluster.leader()
        await shown.wait_for(state="detached")
    finally:
        cluster.kill(*cluster.processes)
