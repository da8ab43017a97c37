"""An entry with a replay marker: 0.7.0 refuses to restore it, and 0.8.0 applies it as usual."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from data_folders.level_9 import GENERATED_KEY, register

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.testing.cluster import ProcessCluster, Site
from support.archives import following, until_archived
from support.builds import RELEASE_0_7, RELEASE_0_8, command_of, variables_of
from support.command import Finished, cute, cute_here
from support.processes import PATIENT
from support.releases import Release
from support.waiting import DEADLINE_S

from .test_rolling_upgrade import until_level, until_versions

PRODUCERS_MAX = 10


def with_few_producers(release: Release | None, folder: Path) -> tuple[str, ...]:
    """Return a command prefix for a release or this build, with a lower bound on producers."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(
        "from cute_logger.replication.state import producers\n"
        f"producers.PRODUCERS_MAX = {PRODUCERS_MAX}\n"
    )
    paths = [str(folder), *(variables_of(command_of(release)).values() if release else ())]
    return "env", f"PYTHONPATH={':'.join(paths)}"


async def restore(build: tuple[str, ...], backups: Path, data: Path, *options: str) -> Finished:
    target = f"--data={data}", "--id=n1", "--cluster=n1=127.0.0.1:1"
    return await cute("backup", "restore", str(backups), *target, *options, **variables_of(build))


async def restored_values(
    build: tuple[str, ...], backups: Path, data: Path, *options: str
) -> list[str]:
    done = await restore(build, backups, data, *options)
    assert done.code == 0, done.stderr
    exported = await cute_here("log", "export", str(data), "--stream=orders")
    return [json.loads(line)["value"] for line in exported.stdout.splitlines()]


async def test_marker_stops_an_older_restore_but_no_rollback(tmp_path: Path) -> None:
    older = with_few_producers(RELEASE_0_7, tmp_path / "older")
    previous = with_few_producers(RELEASE_0_8, tmp_path / "previous")
    current = with_few_producers(None, tmp_path / "current")
    builds = {"n1": current, "n2": current, "n3": previous}
    sites = {name: Site("127.0.0.1", tmp_path, build) for name, build in builds.items()}
    nodes, backups = ProcessCluster(tmp_path, 3, PATIENT, sites), tmp_path / "backups"
    variables = {"CUTE_SERVER": ",".join(nodes.urls), **variables_of(older)}
    transaction = [TxAppend("orders", "first")]
    nodes.start()
    try:
        await nodes.leader()
        await until_level(nodes, NEWEST_LEVEL)
        async with AsyncClient(nodes.urls, timeout=DEADLINE_S) as client:
            await client.transfer_leadership("n1")
            await client.create_stream("orders")
            await client.transact(transaction, idempotency_key=GENERATED_KEY)
            billing, _ = await register(nodes.url("n1"), "billing")
            with following(backups, tmp_path / "log", variables, "--every=100ms") as archiver:
                await until_archived(backups, client)
                # The backup hides this key from 0.7.0, so the retry must stay out of the log.
                assert (await client.transact(transaction, idempotency_key=GENERATED_KEY)).duplicate
                for _ in range(PRODUCERS_MAX):
                    await register(nodes.url("n1"), None)
                await client.transfer_leadership("n2")
                ordinary = await client.produce("orders", "second")
                assert await register(nodes.url("n2"), "billing") == (billing, 1)
                marked_index = (await client.cluster()).commit_index
                await client.produce("orders", "third")
                await until_archived(backups, client)
                assert archiver.poll() is None

            limit = f"--until-index={ordinary.index}"
            values = await restored_values(older, backups, tmp_path / "ordinary", limit)
            assert values == ["first", "second"]
            copy = "backup", "restore-stream", str(backups), "orders", "--as=copy"
            for done in (
                await restore(older, backups, tmp_path / "no", f"--until-index={marked_index}"),
                await cute(*copy, **variables),
            ):
                assert done.code == 1, done.stderr
                assert "requires a newer version of cute" in done.stderr
            values = await restored_values(previous, backups, tmp_path / "whole")
            assert values == ["first", "second", "third"]

            for name in ("n1", "n2"):
                nodes.kill(name)
                nodes.sites[name] = replace(nodes.sites[name], prefix=previous)
                nodes.start(name)
            await nodes.leader()
            await until_versions(nodes, "0.8.0")
            for epoch, name in enumerate(builds, 2):
                await client.transfer_leadership(name)
                assert await register(nodes.url(name), "billing") == (billing, epoch)
                async with AsyncClient(nodes.url(name), timeout=DEADLINE_S) as local:
                    records = await local.read("orders", consistency="local")
                assert [record.value.decode() for record in records] == values
    finally:
        nodes.stop()
