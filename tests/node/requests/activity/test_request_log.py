"""The request log has slow requests, and all at `debug`; it has no content, and a limited rate."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

from cute_logger.node.logs import JsonFormatter, RecentLogHandler, TextFormatter
from cute_logger.node.requests.activity import line_limit, request_log
from support import kafka
from support.activity import bearer, logged, send
from support.consumer_protocol import Member
from support.waiting import until
from support.write_routes import ROUTES, encode


@pytest.fixture(autouse=True)
def untimed(monkeypatch, caplog) -> None:
    """Stop the clock of the rate limits, and let no request be slow."""
    monkeypatch.setattr(line_limit, "clock", SimpleNamespace(now=lambda: 0.0))
    monkeypatch.setattr(request_log, "SLOW_S", float("inf"))
    caplog.set_level(logging.INFO)


async def test_debug_logs_each_request_without_its_content(node, caplog):
    await node.create("orders")
    assert not logged(caplog, "request")
    caplog.set_level(logging.DEBUG, request_log.logger.name)
    for route in ROUTES:
        assert await send(node, encode(route, "orders", ["secret"])) == 200
    await node.read("orders", contains="secret")
    headers = bearer("secret") | {"Cute-Request-Id": "r-1", "User-Agent": "billing"}
    await node.refused("GET", "/v1/streams/orders/keys/secret", "unknown_key", headers=headers)

    *others, last = (line for line in logged(caplog, "request") if line.stream == "orders")
    assert [line.outcome for line in others] == ["ok"] * (len(ROUTES) + 1)
    assert {"frames APPEND", "kafka Produce", "POST /v1/tx"} <= {line.operation for line in others}
    assert (last.operation, last.outcome) == ("GET /v1/streams/{stream}/keys/{key}", "unknown_key")
    assert (last.client, last.address, last.request_id) == ("billing", "127.0.0.1", "r-1")
    assert not any("secret" in TextFormatter().format(line) for line in caplog.records)
    assert last.levelno < RecentLogHandler().level


async def test_a_clients_text_stays_text(node, caplog):
    await node.create("orders")
    caplog.set_level(logging.DEBUG, request_log.logger.name)
    request = encode("json", "orders", ["x"])
    agent = b"\r\nUser-Agent: caf\xe9\t\xc2\x9b" + b"x" * 1000 + b"\r\n"
    assert await send(node, request._replace(data=request.data.replace(b"\r\n", agent, 1))) == 200
    await until(lambda: logged(caplog, "request"))
    [line] = logged(caplog, "request")
    assert line.client == r"caf\udce9\t\x9b" + "x" * 122
    assert JsonFormatter().format(line).isprintable()


async def test_slow_requests_are_logged_at_a_limited_rate_but_waits_are_not(
    node, caplog, monkeypatch
):
    await node.create("orders")
    monkeypatch.setattr(request_log, "SLOW_S", 0)
    await node.read("orders", wait_ms=500)
    async with kafka.kafka(node.config.http) as end:
        topics = kafka.of("orders", offset=0, bytes_max=1000)
        limits = {"wait_ms": 500, "bytes_min": 1, "bytes_max": 1000}
        await end.ask("Fetch", 4, replica=-1, isolation=0, topics=topics, **limits)
    assert not [line for line in logged(caplog, "slow request") if line.stream]
    for _ in range(15):
        await node.read("orders")
    lines = logged(caplog, "slow request")
    assert len(lines) == 10
    assert (lines[-1].stream, lines[-1].levelname) == ("orders", "INFO")


async def test_rebalances_are_logged_by_group_at_a_limited_rate(node, caplog):
    await node.create("orders")
    async with kafka.kafka(node.config.http) as end:
        for name in ("first", "second"):
            assert not await Member(end.ask, "modern", name, topics=["orders"]).heartbeat()
        protocols = [{"name": "range", "metadata": [b""]}]
        fields = {"session_ms": 60_000, "protocol_type": "other", "protocols": protocols}
        assert not (await end.ask("JoinGroup", 0, group="classic", member="", **fields))["error"]
    lines = logged(caplog, "group rebalanced")
    assert [(line.group, line.members, line.reason) for line in lines] == [
        ("modern", 1, "a member joined"),
        ("classic", 1, "a member joined"),
    ]
    assert lines[-1].untold == 1
