"""What programs and operators meet at a fenced node, in a cluster that wants tokens."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, CuteError
from support.replaced import ROOT, replaced


async def test_running_clients_leave_a_fenced_node_for_its_successor(tmp_path: Path) -> None:
    async with replaced(tmp_path) as sites:
        urls, token = sites.cluster.urls, sites.token
        async with (
            AsyncClient(urls, token=token) as writer,
            AsyncClient(urls, token=token) as reader,
            AsyncClient(urls, token=token) as follower,
            AsyncClient(urls, token=ROOT) as admin,
        ):
            for log in (writer, admin):
                await log.produce("s", "old")
            await reader.read("s")
            records = follower.tail("s")
            await anext(records), await anext(records)

            await sites.fence()
            receipts = [await log.produce("s", "new") for log in (writer, admin)]
            assert [each.first_offset for each in receipts] == [0, 1]
            assert [record.value for record in await reader.read("s")] == [b"new", b"new"]
            with pytest.raises(CuteError):
                await asyncio.wait_for(anext(records), 60)
            assert (await anext(follower.tail("s"))).value == b"new"
