"""The commands say when a grown cluster's first node would bootstrap again."""

from __future__ import annotations

import json
from dataclasses import replace

from cute_logger.replication.config import address_text
from support.command import cute
from support.waiting import until


async def test_add_and_doctor_note_the_first_nodes_settings(node, joining, tmp_path) -> None:
    server = ("--server", node.config.http_url)

    async def noted() -> list[str]:
        report = json.loads((await cute("doctor", "--json", *server)).stdout)
        return [each["node"] for each in report["notes"] if each["code"] == "bootstraps_alone"]

    assert await noted() == []
    async with joining(node.config, "n2", tmp_path / "second") as second:
        added = await cute("cluster", "add", "n2", address_text(second.config.raft), *server)
        assert (added.code, added.stdout) == (0, b"n2 is a voter\n")
        assert "the settings of n1 list only itself" in added.stderr
        assert await noted() == ["n1"]

        await node.replica.stop()
        node.context.replica, node.config = None, replace(node.config, join=True)
        await node.recover()
        await until(lambda: second.replica.status.cluster().nodes[0].bootstraps_alone is False)
        assert await noted() == []
