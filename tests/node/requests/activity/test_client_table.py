"""`GET /v1/clients` and `cute clients` show who uses which stream, in all protocols."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from typing import Any

import pytest

from cute_logger import AsyncClient, Client
from cute_logger.node.http.handlers import clients as handler
from cute_logger.node.requests.activity import clients
from cute_logger.node.requests.activity.summary import RequestSummary, Sender
from cute_logger.node.requests.admission.access import Caller
from support import kafka
from support.activity import ROOT, bearer, create_token, send, use_root_token, with_tokens
from support.command import cute_here, start_cute
from support.waiting import DEADLINE_S, until
from support.write_routes import LEADER_ONLY, ROUTES, encode


async def rows(node: Any, **query: Any) -> list[dict[str, Any]]:
    return (await node.call("GET", "/v1/clients", status=200, params=query))["clients"]


def requests_by(found: list[dict[str, Any]], *fields: str) -> Counter[Any]:
    counts = Counter[Any]()
    for row in found:
        counts[tuple(row[field] for field in fields)] += row["requests"]
    return counts


@pytest.mark.slow
@with_tokens
async def test_requests_count_once_over_all_nodes_and_missed_nodes_are_named(cluster, monkeypatch):
    monkeypatch.setattr(handler, "TIMEOUT_S", DEADLINE_S)
    leader, follower, third = cluster
    await until(lambda: all(each.http for each in follower.replica.status.cluster().nodes))
    use_root_token(cluster)
    await leader.create("orders")
    await create_token(cluster, "unused", "read", "*")
    token = await create_token(cluster, "shop", "write", "orders")
    for route in ROUTES:
        request = encode(route, "orders", ["x"]).with_token(token)
        assert await send(leader, request) == 200
        assert (await send(follower, request) == 200) is (route not in LEADER_ONLY)
    assert requests_by(await rows(follower, stream="orders"), "protocol") == {("http",): 5}
    found = await rows(follower, stream="orders", all_nodes=1)
    assert requests_by(found, "protocol") == {("http",): 10, ("frames",): 1, ("kafka",): 1}
    assert requests_by(found, "token", "access", "address") == {("shop", "write", "127.0.0.1"): 12}

    # Only a node's signature marks a request as counted elsewhere.
    headers = bearer(token) | {"Cute-Forwarded": "n1"}
    await leader.refused("GET", "/v1/streams/mail/records", "forbidden", headers=headers)
    [row] = await rows(leader, stream="mail")
    assert (row["access"], row["errors"], row["last_error"]) == ("read", 1, "forbidden")
    await leader.refused("GET", "/v1/clients", "forbidden", headers=bearer(token))

    async def cute(*words: str) -> Any:
        return await cute_here(
            "clients", *words, CUTE_SERVER=follower.config.http_url, CUTE_TOKEN=ROOT
        )

    assert json.loads((await cute("orders", "--json")).stdout)["clients"] == found
    unused = await cute("--token", "unused")
    assert (unused.code, unused.stdout, unused.stderr.count("has counted since")) == (0, b"", 3)
    mistyped = await cute("--token", "shpo")
    assert (mistyped.code, "no token has this name" in mistyped.stderr) == (1, True)
    third.context.stop_accepting()
    used = await cute("--token", "shop")
    assert used.code == 0
    assert b"orders\twrite\tshop\t-\t127.0.0.1\thttp\t10\t" in used.stdout
    assert f"missed the clients of {third.config.id}" in used.stderr
    assert (await cute("--token", "unused")).code == 1


@pytest.mark.real
@pytest.mark.slow
async def test_commands_name_themselves(node, tmp_path):
    server = ("--server", node.config.http_url)
    for command in ("stream create orders", "produce orders --value x", "read orders", "doctor"):
        await cute_here(*command.split(), *server)
    (file := tmp_path / "app.log").write_text("a line\n")
    shipper = await start_cute("ship", "orders", str(file), *server)
    await shipper.communicate()
    assert shipper.returncode == 0
    report = await node.call("GET", "/v1/clients", status=200)
    names = {row["client"] for row in report["clients"]}
    assert names >= {"cute stream create", "cute produce", "cute ship", "cute read", "cute"}
    assert "" not in names


async def test_readers_are_listed_while_their_subscriptions_are_open(node):
    await node.create("orders")
    await node.append("orders", "x")
    await node.call("GET", "/v1/log?streams=ord*,mail", status=200, headers={"User-Agent": "all"})
    commit = {"json": {"offset": 1}, "headers": {"User-Agent": "commits"}}
    await node.call("PUT", "/v1/groups/billing/streams/orders/offset", status=200, **commit)
    async with kafka.kafka(node.config.http) as end:
        topics = kafka.of("orders", offset=0, bytes_max=1000)
        limits = {"wait_ms": 0, "bytes_min": 1, "bytes_max": 1000}
        await end.ask("Fetch", 4, replica=-1, isolation=0, topics=topics, **limits)
    events = {"Accept": "text/event-stream", "User-Agent": "events"}
    async with (
        node.http.get(node.url("/v1/streams/orders/records"), headers=events),
        AsyncClient(node.config.http_url, application_name="tail") as client,
    ):
        waiting = asyncio.ensure_future(anext(client.tail("orders", 1)))
        await until(lambda: len(node.server.feeds))
        found = await rows(node, stream="orders")
        await node.append("orders", "y")
        await waiting
    uses = requests_by(found, "client", "protocol", "stream", "access")
    assert uses["all", "http", "ord*", "read"] == 1
    assert uses["events", "http", "orders", "read"] == 1
    assert uses["tail", "frames", "orders", "read"] == 1
    assert requests_by(found, "protocol", "access")["kafka", "read"] == 1
    assert ("commits",) not in requests_by(found, "client")
    await until(lambda: not node.context.readers)
    ended = requests_by(await rows(node, stream="orders"), "client", "protocol")
    assert ended["events", "http"] == ended["tail", "frames"] == 1


def subscription(token: str, stream: str) -> RequestSummary:
    caller, sender = Caller(token, "read"), Sender("frames", "127.0.0.1")
    return RequestSummary(("door", "FOLLOW"), caller, sender, "read", [stream], 0, has_waited=True)


async def test_other_open_subscriptions_do_not_displace_the_requested_one(node, monkeypatch):
    monkeypatch.setattr(clients, "ROWS_MAX", 2)
    node.context.activity.open_reads.append(lambda: [subscription(name, name) for name in "abcd"])
    assert requests_by(await rows(node, token="a"), "stream") == {("a",): 1}
    assert requests_by(await rows(node, stream="a"), "token") == {("a",): 1}


async def test_a_subscription_that_the_node_ends_keeps_its_stream(node):
    ended = subscription("billing", "orders")
    ended.errors = [("orders", "shutting_down")]
    node.context.activity.record(ended)
    assert requests_by(await rows(node, stream="orders"), "token", "errors") == {("billing", 0): 1}


async def test_a_pattern_finds_the_readers_of_overlapping_patterns(node):
    await node.call("GET", "/v1/log?streams=*-eu,mail-*,o*s-*,_a*", status=200)
    assert {row["stream"] for row in await rows(node, stream="orders-*")} == {"*-eu", "o*s-*"}
    assert {row["stream"] for row in await rows(node, stream="*-us")} == {"mail-*", "o*s-*"}


async def test_a_refused_read_of_some_streams_is_not_listed_for_all(node):
    await node.refused("GET", "/v1/log?streams=mail&limit=0", "invalid_request")
    assert requests_by(await rows(node), "stream") == {("mail",): 1}


async def test_a_blocking_client_gives_its_name_on_all_its_connections(node):
    await node.create("orders")

    def use() -> None:
        with Client(node.config.http_url, application_name="billing 2.1") as client:
            for _ in range(30):
                client.produce("orders", "x")
                client.read("orders", 0, limit=1)

    await asyncio.to_thread(use)
    uses = requests_by(await rows(node, stream="orders"), "client", "access")
    assert set(uses) == {("billing 2.1", "write"), ("billing 2.1", "read")}


@pytest.mark.parametrize("name", ["", " ", "a\nb", "x" * 129, 7])
def test_an_invalid_application_name_is_refused(name):
    with pytest.raises((TypeError, ValueError), match="application_name: expected"):
        Client("127.0.0.1:1", application_name=name)


async def test_a_full_table_drops_its_oldest_rows_and_says_so(node, monkeypatch):
    await node.create("orders")
    monkeypatch.setattr(clients, "ROWS_MAX", 3)
    began = node.context.activity.clients.complete_since
    for name in "abcad":
        await node.append("orders", "x", headers={"User-Agent": name})
    report = await node.call("GET", "/v1/clients", status=200)
    assert requests_by(report["clients"], "client") == {("c",): 1, ("a",): 2, ("d",): 1}
    [counting] = report["nodes"]
    assert counting["dropped"] == 2
    assert 1000 * began < counting["since"] <= report["clients"][-1]["last_at"]
    limited = await node.call("GET", "/v1/clients?limit=1", status=200)
    assert (len(limited["clients"]), limited["omitted"]) == (1, 2)
