"""Fenced nodes as programs and operators see them, in a cluster that requires tokens."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, CuteError
from support.command import Finished, cute_here
from support.ports import free_ports
from support.replaced import ROOT, replaced
from support.waiting import DEADLINE_S, until


async def test_running_clients_leave_a_fenced_node_for_its_successor(tmp_path: Path) -> None:
    async with replaced(tmp_path) as sites:
        urls, token = sites.cluster.urls, sites.token
        async with (
            AsyncClient(urls, token=token) as writer,
            AsyncClient(urls, token=token) as reader,
            AsyncClient(urls, token=token) as follower,
            AsyncClient(urls, token=ROOT) as admin,
        ):
            for log in (writer, admin):
                await log.produce("s", "old")
            await reader.read("s")
            records = follower.tail("s")
            await anext(records), await anext(records)
            await admin.create_token("late", "read")

            async def is_recorded() -> bool:
                return any(b"late" in (each.value or b"") for each in await admin.read("_audit"))

            await until(is_recorded, "the audit's record")

            await sites.fence()
            receipts = [await log.produce("s", "new") for log in (writer, admin)]
            assert [each.first_offset for each in receipts] == [0, 1]
            assert [record.value for record in await reader.read("s")] == [b"new", b"new"]
            with pytest.raises(CuteError):
                await asyncio.wait_for(anext(records), DEADLINE_S)
            assert (await anext(follower.tail("s"))).value == b"new"

        # What the runbook says of administrative actions that only the old cluster had.
        sites.cluster.kill("n1")
        folder = str(sites.cluster.data_of("n1"))
        acts = await cute_here("log", "export", folder, "--stream", "_audit", "--unshared")
        last = json.loads(json.loads(acts.stdout.splitlines()[-1])["value"])
        assert (last["body"]["name"], last["outcome"]) == ("late", "done")


async def test_status_names_both_clusters_and_shows_the_new_one(tmp_path: Path) -> None:
    async with replaced(tmp_path) as sites:
        cluster, folder = sites.cluster, sites.cluster.data_of("n2")

        async def run(*arguments: str) -> Finished:
            both = {"CUTE_SERVER": ",".join(cluster.urls), "CUTE_TOKEN": ROOT}
            return await cute_here("cluster", *arguments, **both)

        async def status(part: str) -> str:
            async def said() -> str:
                text = (await run("status")).stdout.decode()
                return text if part in text and text.startswith("leader n2") else ""

            return str(await until(said, f"the status to say: {part}"))

        shutil.copytree(folder, tmp_path / "learner")
        port = cluster.raft["n2"]
        sites.take_over(port=free_ports(1)[0])
        text = await status("both accept appends")
        as_json = await run("status", "--json")
        assert f"cluster {json.loads(as_json.stdout)['cluster_id']}" in text.splitlines()[0]
        assert "two clusters respond" in as_json.stderr

        cluster.kill("n2")
        shutil.rmtree(folder)
        (tmp_path / "learner").rename(folder)
        sites.take_over(port=port)
        await sites.until_fenced()
        assert f"has replaced {sites.old}" in await status("n1 is fenced")
        async with AsyncClient(cluster.urls, token=ROOT) as log:
            assert (await log.cluster()).leader == "n2"
