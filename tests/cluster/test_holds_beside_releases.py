"""A backup requests a hold, which nodes of earlier releases do not support."""

from __future__ import annotations

from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, Refused
from cute_logger.client.api.backups import BackupCalls
from cute_logger.storage.folder import checkpoint
from cute_logger.testing.cluster import HOST, ProcessCluster, Site
from support.builds import LEVEL_6, command_of
from support.checkpoints import log_states


async def test_older_node_serves_a_copy_without_a_hold(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, 1, sites={"n1": Site(HOST, tmp_path, command_of(LEVEL_6))})
    cluster.start()
    try:
        await cluster.leader()
        async with AsyncClient(cluster.urls) as client:
            await client.create_stream("orders")
            await client.produce("orders", "first order")
            calls = BackupCalls(client)
            async with calls.held_checkpoint() as state:
                ((stream, _),) = log_states(checkpoint.parse(state, "")).items()
                assert b"first order" in await calls.segment(stream, 0, 0, 0, 1000)
            with pytest.raises(Refused) as refused:
                await calls.note_verification(url="/b", name="b", index=1, is_sound=True)
            assert refused.value.code == "not_found"
            assert (await client.cluster()).verified_at is None
    finally:
        cluster.stop()
