"""Notes about load and disk space name the streams responsible, to tokens that may read them."""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, LogHandler, Record
from cute_logger.commands.health import survey
from cute_logger.commands.health.log_streams import find_log_streams
from cute_logger.common.health.model import Finding
from cute_logger.node.requests.admission import load_tally
from cute_logger.replication.api import stream_sizes
from cute_logger.replication.api.alarms import alerts
from support.command import cute_here
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

ROOT = "r" * 40
ADMIN = {"Authorization": f"Bearer {ROOT}"}
KIB = 1024


@pytest.fixture
async def node(start_node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(stream_sizes, "PAUSE_S_PER_STREAM", 0)
    (tmp_path / "root").write_text(ROOT)
    return await start_node(root_token_file=str(tmp_path / "root"))


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url, token=ROOT, timeout=DEADLINE_S) as client:
        await client.create_stream("orders")
        await client.create_stream("secret", partitions=2)
        yield client


async def found(log: AsyncClient, code: str) -> list[Finding]:
    status = await log.cluster()
    return [each for each in (*status.findings, *status.notes) if each.code == code]


async def reported(node: Any, log: AsyncClient, code: str) -> str:
    """Wait for a note or finding about `secret`, check who sees the name, and return the reason."""
    await until(lambda: found(log, code), code)
    guest = await log.create_token(code.replace("_", "-"), "read", streams=["orders"], groups=["*"])
    for token in (ROOT, guest):
        done = await cute_here(
            "doctor", "--json", "--server", node.config.http_url, CUTE_TOKEN=token
        )
        texts = [done.stdout.decode()]
        for path in ("/v1/cluster", "/v1/cluster/members/n1", "/metrics"):
            headers = {"Authorization": f"Bearer {token}"}
            async with node.http.get(node.url(path), headers=headers) as response:
                texts.append(await response.text())
        for text in texts:
            assert f'"{code}"' in text
            assert ("secret" in text) == (token == ROOT)
    assert code in [alert.facts["code"] for alert in alerts(await log.cluster())]
    (finding,) = await found(log, code)
    return finding.reason


async def test_filling_disk_is_noted_before_appends_are_refused(node, log, monkeypatch) -> None:
    def leave_room(size: int) -> None:
        free = node.config.disk_reserve + size
        monkeypatch.setattr(node.replica._disk, "free_bytes", lambda _: free)

    await log.produce("orders", "one")
    for partition in ("secret@0", "secret@1"):
        await log.produce(partition, os.urandom(400 * KIB))
    assert not await found(log, "disk_filling")
    leave_room(100 * KIB)
    reason = await reported(node, log, "disk_filling")
    assert "largest streams: secret (800 KiB)" in reason
    assert "orders" not in reason
    await log.produce("orders", "two")
    leave_room(-node.config.disk_reserve // 2)
    assert "secret (800 KiB)" in await reported(node, log, "appends_refused")


async def test_growing_stream_is_named_beside_a_much_larger_one(node, log) -> None:
    await log.produce("orders", os.urandom(900 * KIB))
    await node.restart()
    assert (await log.cluster()).stream_usage.growing == {}
    await log.produce("secret@0", os.urandom(10 * KIB))
    usage = (await log.cluster()).stream_usage
    assert ([*usage.largest], [*usage.growing]) == (["orders"], ["secret"])


async def test_many_streams_are_measured_in_steps_despite_a_deletion(
    node, log, monkeypatch
) -> None:
    for number in range(1, 9):
        await log.create_stream(f"s{number}")
        await log.produce(f"s{number}", os.urandom(number * 10 * KIB))
    monkeypatch.setattr(stream_sizes, "STEP_STREAMS", 2)
    sizes = stream_sizes.StreamSizes()
    sizes.attach(node.replica._engine)
    assert sizes.usage() is None
    await log.delete_stream("s7")
    usage = next(filter(None, (sizes.usage() for _ in range(10))))
    assert [*usage.largest] == ["s8", "s6", "s5"]
    assert len(usage.without_retention) == 7


@pytest.mark.parametrize("slots", ["polls", "connections"])
async def test_readers_near_a_limit_are_noted_until_they_leave(node, log, slots: str) -> None:
    node.context.config = replace(node.context.config, **{f"{slots}_max": 50})
    assert not await found(log, f"{slots}_used")
    path = "/v1/streams/secret@0/records?offset=0&wait_ms=30000"

    async def wait_for_a_record() -> None:
        headers = ADMIN | {"Connection": "close"}
        while not (await node.call("GET", path, status=200, headers=headers))["records"]:
            pass

    async with asyncio.TaskGroup() as readers:
        for _ in range(40):
            readers.create_task(wait_for_a_record())
        await node.until(lambda: len(node.context.polls) == 40)
        assert "by stream: secret (4" in await reported(node, log, f"{slots}_used")
        await log.produce("secret@0", "done")
    await node.until(lambda: node.context.connections.count < 40)
    assert not await found(log, f"{slots}_used")


async def test_overload_is_noted_but_a_tokens_quota_is_not(node, log, monkeypatch) -> None:
    monkeypatch.setattr(load_tally, "LASTING_S", 1)
    monkeypatch.setattr(load_tally, "WINDOW_S", 3_600)
    token = await log.create_token(
        "limited", "write", streams=["secret"], groups=["*"], requests_per_s=1
    )

    async def is_refused() -> bool:
        url, headers = node.url("/v1/streams/secret/records"), {"Authorization": f"Bearer {token}"}
        async with node.http.post(url, json={"records": [{"value": "a"}]}, headers=headers) as got:
            return got.status == 429

    await until(is_refused, "the end of the quota")
    assert not await found(log, "overload")
    node.context.load.count_drop("secret@1", 5 * KIB, waited_s=10)
    assert "heaviest streams: secret (5 KiB)" in await reported(node, log, "overload")


async def test_search_for_log_streams_samples_a_topic(log) -> None:
    await log.create_stream("sampled-topic", partitions=2)
    assert await find_log_streams(log, {"sampled-topic": 1}, 30) == {}
    await log.produce("sampled-topic@0", "started", headers={"level": "INFO"})
    assert await find_log_streams(log, {"sampled-topic": 1}, 30) == {"sampled-topic": 1}


async def test_search_for_log_streams_does_not_warn_of_an_emptied_partition(log, caplog) -> None:
    await log.create_stream("emptied-topic", partitions=2)
    await log.produce("emptied-topic@0", "removed")
    await log.trim("emptied-topic@0", 1)
    assert await find_log_streams(log, {"emptied-topic": 1}, 30) == {}
    assert "may be incomplete" not in caplog.text


async def test_doctor_notes_log_streams_without_retention(node, log, monkeypatch) -> None:
    async def noted() -> set[str]:
        done = await cute_here(
            "doctor", "--json", "--server", node.config.http_url, CUTE_TOKEN=ROOT
        )
        notes = json.loads(done.stdout)["notes"]
        return {each["reason"].split()[2] for each in notes if each["code"] == "log_retention"}

    def use_logging() -> None:
        handler = LogHandler(node.config.http_url, "python", token=ROOT, create=True)
        handler.emit(logging.makeLogRecord({"name": "shop", "levelname": "INFO", "msg": "up"}))
        handler.close()

    monkeypatch.setattr(survey, "RESPONSE_S", 60)  # doctor omits a stream that it reads too late
    await log.produce("orders", [Record('{"time": "noon", "message": "thanks"}', key="7")])
    await log.produce("secret@0", b"\xff")
    await log.create_stream("bounded", {"retention.ms": "1d"})
    for stream in ("bounded", "plain"):
        path = f"/v1/logs/lines?stream={stream}"
        await node.call("POST", path, status=200, data="a line", headers=ADMIN)
    line = {"timeUnixNano": "1800000000000000000", "body": {"stringValue": "up"}}
    export = {"resourceLogs": [{"scopeLogs": [{"logRecords": [line]}]}]}
    await node.call("POST", "/v1/logs", status=200, json=export, headers=ADMIN)
    await asyncio.to_thread(use_logging)
    assert await noted() == {"plain", "logs", "python"}
    await log.alter_stream("plain", {"retention.bytes": "1GiB"})
    assert await noted() == {"logs", "python"}
