"""Reloading the settings of a running node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Unauthenticated
from cute_logger.node.config import ConfigError, NodeConfig
from cute_logger.node.reload import reload
from cute_logger.node.replica_settings import replica_config
from support.certificates import certified, settings_of

from .test_tls import certificate_of


def settings(node: Any, **changes: Any) -> Callable[[], NodeConfig]:
    """Return a loader that acts like a settings file with these changes."""
    return lambda: replace(node.context.config, **changes)


async def test_reloaded_limits_apply_immediately(node) -> None:
    await node.create("orders")
    await node.append("orders", "x" * 5000)
    await reload(node.context, settings(node, body_bytes_max=4096))
    body = {"records": [{"value": "x" * 5000}]}
    await node.refused("POST", "/v1/streams/orders/records", "batch_too_large", json=body)
    await reload(node.context, settings(node, disk_reserve=1 << 50))
    await node.until(lambda: node.replica._engine.background.room_bytes < 0)
    body = {"records": [{"value": "x"}]}
    await node.refused("POST", "/v1/streams/orders/records", "disk_full", json=body)
    await reload(node.context, settings(node, disk_reserve=1 << 20))
    await node.until(lambda: node.replica._engine.background.room_bytes > 0)
    await node.append("orders", "x")


async def test_replica_applies_reloaded_periods_and_limits(node) -> None:
    changes = {"append_period": 60, "check_quorum": 4000, "clock_offset_max": 999}
    changes |= {"cache_bytes": 1 << 21, "wal_segment_bytes": 1 << 20, "scrub_pause": 5000}
    await reload(node.context, settings(node, **changes))
    wanted, engine = replica_config(node.context.config), node.replica._engine
    assert (engine.core.timing, engine.background._limits) == (wanted.timing, wanted.limits)
    assert engine.core._raft.conf.appendEntriesPeriod == 0.06
    told = (await node.call("GET", "/v1/cluster", status=200))["nodes"][0]["settings"]
    assert changes.items() >= {name: told[name] for name in told.keys() & changes}.items()


async def test_invalid_reload_changes_nothing_and_is_reported(node, tmp_path, caplog) -> None:
    before = node.context.config

    def read() -> NodeConfig:
        raise ConfigError("file node.toml: unknown setting 'colour'")

    await reload(node.context, read)
    assert vars(caplog.records[-1])["reason"] == "file node.toml: unknown setting 'colour'"
    half = settings(node, polls_max=1, tls_cert="n1.pem")
    await reload(node.context, half)
    assert "tls_key: missing" in vars(caplog.records[-1])["reason"]
    assert node.context.config is before


async def test_restart_only_settings_are_not_reloaded(node, caplog) -> None:
    before = node.context.config
    await reload(node.context, settings(node, http=("127.0.0.1", 1), polls_max=7))
    assert node.context.config == replace(before, polls_max=7)
    assert vars(caplog.records[-1])["settings"] == node.context.needs_restart_for == ["http"]
    await reload(node.context, lambda: before)
    assert node.context.needs_restart_for == []


async def test_root_token_is_replaced_while_clients_keep_working(start_node, tmp_path) -> None:
    file = tmp_path / "root-token"
    file.write_text("old\n")
    node = await start_node(root_token_file=str(file))
    url = node.config.http_url
    async with AsyncClient(url, token="old") as old, AsyncClient(url, token="new") as new:
        await old.create_stream("orders")
        await old.produce("orders", "1")
        following = asyncio.create_task(anext(old.tail("orders", 1)))
        file.write_text("old\n\nnew\n")
        await reload(node.context, settings(node))
        for log in old, new:
            await log.produce("orders", "2")
        assert (await following).value == b"2"
        following = asyncio.create_task(anext(old.tail("orders", 3)))
        file.write_text("new\n")
        await reload(node.context, settings(node))
        with pytest.raises(Unauthenticated):
            await old.produce("orders", "3")
        with pytest.raises(Unauthenticated):
            await following
        await new.produce("orders", "3")
    file.write_text("")
    await reload(node.context, settings(node))
    assert node.context.access.is_root("new"), "a file that is empty for a moment locks nobody out"


@pytest.mark.real
async def test_certificates_may_be_in_other_files(start_node, tmp_path, caplog) -> None:
    folder = tmp_path / "certs"
    certified(folder, "n1")
    node = await start_node(**settings_of(folder, "n1"))
    before = await certificate_of(node, folder)
    certified(tmp_path / "old", "n1", days=-0.01)
    with caplog.at_level(logging.ERROR):
        await reload(node.context, settings(node, **settings_of(tmp_path / "old", "n1")))
    assert "certificate has expired" in vars(caplog.records[-1])["reason"]
    assert await certificate_of(node, folder) == before
    certified(tmp_path / "other", "n1")
    await reload(node.context, settings(node, **settings_of(tmp_path / "other", "n1")))
    assert await certificate_of(node, tmp_path / "other") != before
