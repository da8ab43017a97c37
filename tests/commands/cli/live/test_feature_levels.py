"""Commands that need a higher feature level than the cluster has."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from cute_logger.replication import levels
from cute_logger.replication.state.settings import DELETE_IDLE, LATER_SETTINGS
from support.command import start_cute
from support.waiting import DEADLINE_S


async def test_command_says_why_it_retries(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    setting = LATER_SETTINGS[DELETE_IDLE]._replace(level=levels.NEWEST_LEVEL + 1)
    monkeypatch.setitem(LATER_SETTINGS, DELETE_IDLE, setting)
    words = ("stream", "create", "s", "--config", "delete.idle.ms=1d")
    command = await start_cute(*words, "--server", node.config.http_url)
    try:
        async with asyncio.timeout(DEADLINE_S):
            line = (await command.stderr.readline()).decode()
        assert line.startswith("retrying for up to ")
        assert "older build that does not support delete.idle.ms" in line
        monkeypatch.undo()
        assert (await command.stderr.read(), await command.wait()) == (b"", 0)
    finally:
        with suppress(ProcessLookupError):
            command.kill()
        await command.communicate()
