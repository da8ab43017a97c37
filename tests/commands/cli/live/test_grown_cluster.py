"""A cluster does not grow while its first node would bootstrap again, and doctor notes that."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from cute_logger.replication.config import address_text
from support.command import cute
from support.waiting import until

pytestmark = pytest.mark.real

ADVICE = "list all members in its `cluster`, set `join = true` (--join), and restart it"


async def test_add_is_refused_until_the_first_node_has_join(node, joining, tmp_path) -> None:
    server = ("--server", node.config.http_url)
    async with joining(node.config, "n2", tmp_path / "second") as second:
        add = ("cluster", "add", "n2", address_text(second.config.raft), *server)
        for role in ("voter", "learner"):
            refused = await cute(*add, "--role", role)
            assert refused.code == 1
            assert "cannot add n2, because the settings of n1 list only itself" in refused.stderr
            assert ADVICE in refused.stderr
        assert node.replica.status.member_ids == ["n1"]

        await node.prepare_to_grow()
        added = await cute(*add)
        assert (added.code, added.stdout) == (0, b"n2 is a voter\n")
        assert ADVICE not in added.stderr


async def test_outdated_settings_are_noted_and_stop_only_new_members(
    node, joining, tmp_path
) -> None:
    server = ("--server", node.config.http_url)

    async def noted() -> list[str]:
        report = json.loads((await cute("doctor", "--json", *server)).stdout)
        return [each["node"] for each in report["notes"] if each["code"] == "bootstraps_alone"]

    assert await noted() == []
    await node.prepare_to_grow()
    async with joining(node.config, "n2", tmp_path / "second") as second:
        add = ("cluster", "add", "n2", address_text(second.config.raft), *server)
        assert (await cute(*add, "--role", "learner")).code == 0
        assert await noted() == []

        node.config = replace(node.config, join=False)
        await node.restart()
        promoted = await cute(*add, "--role", "voter")
        assert (promoted.code, promoted.stdout) == (0, b"n2 is a voter\n")
        assert ADVICE in promoted.stderr
        assert await noted() == ["n1"]

        assert (await cute("cluster", "transfer", "n2", *server)).code == 0
        await until(lambda: second.replica.status.cluster().nodes[0].bootstraps_alone)
        refused = await cute("cluster", "add", "n3", "127.0.0.1:1", *server)
        assert (refused.code, "the settings of n1 list" in refused.stderr) == (1, True)
