"""Commands that need a higher feature level than the cluster has."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cute_logger.replication.api.writes import Writes
from cute_logger.replication.errors import NotReady
from support.command import start_cute
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.real


async def test_command_says_why_it_retries(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    refusal = NotReady("a member does not support this yet", reason="feature_level")
    monkeypatch.setattr(Writes, "create_stream", AsyncMock(side_effect=refusal))
    command = await start_cute("stream", "create", "s", "--server", node.config.http_url)
    try:
        async with asyncio.timeout(DEADLINE_S):
            line = (await command.stderr.readline()).decode()
        assert line.startswith("retrying for up to ")
        assert "a member does not support this yet" in line
        monkeypatch.undo()
        assert (await command.stderr.read(), await command.wait()) == (b"", 0)
    finally:
        with suppress(ProcessLookupError):
            command.kill()
        await command.communicate()
