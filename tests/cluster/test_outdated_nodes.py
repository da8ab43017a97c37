"""A node of a release before the previous one is refused, with the cause, and is not harmed."""

from __future__ import annotations

import asyncio
import signal

import pytest

from cute_logger.client import AsyncClient
from cute_logger.replication.levels import BASE_LEVEL, NEWEST_LEVEL, OLDEST_RELEASE
from support.builds import command_of
from support.command import cute_here
from support.history import served_by
from support.processes import http
from support.releases import RELEASES, Release
from support.waiting import DEADLINE_S, until

from .test_rolling_upgrade import MixedCluster, level_of, until_level

CAUSE = f"runs a release before {OLDEST_RELEASE}"
SAMPLE = ("0.7.0", RELEASES[-2].version)
"""A release that would exit at the rise of the level, and the newest, which would go on."""


async def replace_build(cluster: MixedCluster, name: str) -> None:
    cluster.signal(signal.SIGTERM, name)
    await asyncio.to_thread(cluster.processes[name].wait, DEADLINE_S)
    cluster.upgrade(name)
    cluster.start(name)


async def until_readyz_names(cluster: MixedCluster, name: str, outdated: list[str]) -> None:
    async def names_cause() -> bool:
        try:
            status, problem, _ = await http("GET", f"{cluster.url(name)}/readyz")
        except OSError:
            return False
        return status == 503 and all(f"{node} ({CAUSE}" in problem["detail"] for node in outdated)

    await until(names_cause, "the cause in /readyz")


async def end_of_orders(url: str) -> int | None:
    """Return the end of the stream at this node; None if it has yet to apply the creation."""
    return (await http("GET", f"{url}/v1/streams/orders"))[1].get("high_watermark")


@pytest.mark.parametrize(
    "release", [release.case(is_sampled=release.version in SAMPLE) for release in RELEASES[:-1]]
)
async def test_rolling_upgrade_from_an_outdated_release(tmp_path, release: Release) -> None:
    cluster = MixedCluster(tmp_path, command_of(release))
    cluster.downgrade(*cluster.http)
    cluster.start()
    try:
        await cluster.leader()
        await http("PUT", f"{cluster.url('n3')}/v1/streams/orders")
        append = {"url": f"{cluster.url('n3')}/v1/streams/orders/records", "method": "POST"}
        assert (await http(**append, json={"records": [{"value": "old"}]}))[0] == 200
        await until(lambda: end_of_orders(cluster.url("n3")), "the record")

        await replace_build(cluster, "n1")
        await until_readyz_names(cluster, "n1", ["n2", "n3"])
        await until(lambda: f"n3 {CAUSE}" in cluster.log_of("n3"), "the cause in n3's log")

        await replace_build(cluster, "n2")
        async with AsyncClient(cluster.urls[:2], timeout=DEADLINE_S) as client:
            await client.produce("orders", "new")
        for url in cluster.urls[:2]:
            assert await served_by(url, "orders") == [b"old", b"new"]
            assert await level_of(url) == BASE_LEVEL

        async def doctor_names_cause() -> bool:
            doctor = await cute_here("doctor", "--server", cluster.url("n1"))
            return CAUSE in " ".join(doctor.stdout.decode().split())

        await until(doctor_names_cause, "the cause in doctor's report")
        assert cluster.processes["n3"].poll() is None
        assert await end_of_orders(cluster.url("n3")) == 1, "it was sent an entry"

        await replace_build(cluster, "n3")
        await cluster.leader()
        await until_level(cluster, NEWEST_LEVEL)
        assert await served_by(cluster.url("n3"), "orders") == [b"old", b"new"]
    finally:
        cluster.stop()
