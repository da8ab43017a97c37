"""The pages of a copy and of a replay shrink on a slow link."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.transport.calls.transfer_size import BYTES_MIN, TransferSize
from cute_logger.commands.history import source
from cute_logger.history import AsyncHistoryClient
from support.slow_proxy import SlowProxy
from support.waiting import DEADLINE_S

from ...node.conftest import leading, node_config
from .conftest import Site

pytestmark = pytest.mark.slow

VALUES = [Random(number).randbytes(5000).hex() for number in range(60)]


async def test_copy_shrinks_its_pages(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    read_page = AsyncClient.read_log_page

    async def noting_size(*arguments: Any, **options: Any) -> Any:
        sizes.append(options.get("max_bytes"))
        return await read_page(*arguments, **options)

    monkeypatch.setattr(AsyncClient, "read_log_page", noting_size)
    monkeypatch.setattr(source, "TransferSize", lambda size, _: TransferSize(size, 1e-9))
    monkeypatch.setitem(source.PAGE, "limit", 4)
    for value in VALUES[:10]:
        await site.append(value)
    await site.copy()
    assert [value for _, _, value in site.rows()] == VALUES[:10]
    assert BYTES_MIN in sizes


async def test_replay_shrinks_a_page_that_misses_its_timeout(tmp_path: Path) -> None:
    async with (
        SlowProxy() as link,
        leading(node_config(tmp_path, http_advertise=link.url)) as node,
        AsyncHistoryClient(tmp_path / "history", link.url, timeout=DEADLINE_S) as log,
    ):
        link.node = node.config.http
        site = Site(log, link.url, tmp_path / "history")
        for value in VALUES:
            await site.append(value)
        await site.copy()
        link.bytes_per_s = sum(map(len, VALUES)) / 4
        assert [each.value.decode() for each in await log.read_log("logs", timeout=3)] == VALUES
