"""Doctor, a metric and `cute clients` show who leaves other readers no room."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests.activity import slow_readers
from support.activity import ROOT, bearer, create_token, use_root_token, with_tokens
from support.command import cute_here
from support.terminal import seen
from support.waiting import until

from ...test_client_memory import READS, RECORDS, VALUE, Served, serve, status_of
from ...test_departing_clients import http

pytestmark = pytest.mark.slow


async def unsent_rows(node: Any, **query: Any) -> list[dict[str, Any]]:
    report = await node.call("GET", "/v1/clients", status=200, params=query)
    return [row for row in report["clients"] if row["unsent_bytes"]]


@pytest.mark.parametrize(
    ("name", "protocol", "stream"),
    [
        ("JSON", "http", "s"),
        ("pattern", "http", "s*"),
        ("events", "http", "s"),
        ("jobs", "http", "s"),
        ("frames", "frames", "s"),
        ("Kafka", "kafka", "s"),
        ("backup", "http", ""),
    ],
)
async def test_row_of_a_stalled_client_has_all_that_the_budget_counts(
    node, monkeypatch, name, protocol, stream
) -> None:
    async with serve(node) as served:
        responses = served.responses
        await node.replica.backups.checkpoint(timeout_s=60)  # it writes the segment
        monkeypatch.setattr(responses, "fits_behind", lambda *_: False)  # events stay in their page
        clients = [await served.stall(READS[name]) for _ in range(2)]

        async def is_complete() -> bool:
            sizes = [row["unsent_bytes"] for row in await unsent_rows(node)]
            return sizes == [responses.unsent_bytes] and responses.unsent_bytes > MiB

        await until(is_complete)
        (row,) = await unsent_rows(node)
        assert (row["protocol"], row["stream"], row["address"]) == (protocol, stream, "127.0.0.1")
        assert row["requests"] == 2 or not stream  # that row also has the test's own requests
        for client in clients:
            await client.leave("reset")
        await until(lambda: not responses.taken)
        assert not await unsent_rows(node)


@pytest.mark.real
async def test_only_a_terminal_gets_a_column_for_unsent_bytes(node, monkeypatch) -> None:
    async with serve(node) as served:
        words = "clients", "s", "--server", node.config.http_url
        await served.stall(READS["batches"])
        piped = (await cute_here(*words)).stdout.decode()
        assert {line.count("\t") for line in piped.splitlines()} == {8}
        report = json.loads((await cute_here(*words, "--json")).stdout)
        assert max(row["unsent_bytes"] for row in report["clients"]) > MiB
        monkeypatch.setenv("COLUMNS", "200")
        heading, *lines = (await asyncio.to_thread(seen, *words)).splitlines()
        assert "UNSENT" in heading
        assert sum("MiB" in line for line in lines) == 1


@with_tokens
async def test_doctor_names_the_tokens_and_addresses_while_reads_find_no_room(cluster, monkeypatch):
    leader, follower, _ = cluster
    use_root_token(cluster)
    async with AsyncClient(leader.config.http_url, token=ROOT) as log:
        await log.produce("s", [VALUE] * 40, create=True)
    tokens = {name: await create_token(cluster, name, "read", "s") for name in ("wall", "shop")}
    served = Served(follower, None)

    async def read(token: str) -> int:
        sent = http("GET", f"{RECORDS}?max_bytes={4 * MiB}", **bearer(tokens[token]))
        return await status_of(await served.send(sent))

    async def notes(token: str) -> list[str]:
        status = await follower.call("GET", "/v1/cluster", status=200, headers=bearer(token))
        return [note["reason"] for note in status["notes"] if note["code"] == "slow_readers"]

    async def doctor() -> tuple[int, bool]:
        done = await cute_here("doctor", CUTE_SERVER=leader.config.http_url, CUTE_TOKEN=ROOT)
        return done.code, "by token: wall (" in " ".join(done.stdout.decode().split())

    with served.sockets:
        code, is_named = await doctor()
        for _ in range(8):
            assert await read("wall") == 200
        assert (is_named, await notes(ROOT)) == (False, []), "nobody has waited yet"
        while await read("wall") == 200:
            pass
        assert await read("shop") == 429
        (reason,) = await notes(ROOT)
        assert f"no room at {follower.config.id}" in reason
        assert ("by address: 127.0.0.1 (" in reason, "shop" in reason) == (True, False)
        assert await doctor() == (code, True)
        (own,), (other,) = await notes(tokens["wall"]), await notes(tokens["shop"])
        assert ("wall" in own, "wall" in other, "127.0.0.1" in own + other) == (True, False, False)
        async with follower.http.get(follower.url("/metrics")) as response:
            count = float(served.responses.refusals)
            assert f"cute_reads_without_room_total {count}" in await response.text()
        assert count >= 2
        with monkeypatch.context() as patch:
            patch.setattr(slow_readers, "RECENT_S", 0)
            assert not await notes(ROOT)
    await until(lambda: served.responses.taken < 100 * KiB)
    assert not await notes(ROOT)
