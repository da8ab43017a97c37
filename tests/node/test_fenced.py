"""A fenced node never catches up or finds a leader, so no request waits for that."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cute_logger.commands.health import survey
from cute_logger.node.http import forward
from cute_logger.node.requests.reads import freshness
from cute_logger.replication.errors import NotReady
from cute_logger.storage.folder.node_mark import Succession

from .conftest import DEADLINE_S, leading, node_config, serving

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/s/records"
ROOT = {"Authorization": "Bearer the-root-token"}


@pytest.fixture(autouse=True)
def root_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> str:
    """The root token's file. Also lengthens timeouts, so that any wait would outlast the test."""
    for name in ("_START_S", "_SECOND_CHECK_S", "_DOUBT_S", "LEVEL_TIMEOUT_S"):
        monkeypatch.setattr(freshness, name, 10 * DEADLINE_S)
    monkeypatch.setattr(forward, "LEADER_WAIT_S", 10 * DEADLINE_S)
    (tmp_path / "root").write_text("the-root-token")
    return str(tmp_path / "root")


async def test_fenced_node_responds_immediately(tmp_path: Path, root_file: str) -> None:
    async with leading(node_config(tmp_path, root_token_file=root_file)) as node:
        members = node.replica._engine.core.members
        members.fenced_by = Succession(str(members.cluster_id), "new", "n2", "disk", 1, 1)
        await node.until(lambda: node.replica.status.fenced_by is not None)
        append = {"json": {"records": [{"value": "x"}]}, "params": {"timeout_ms": 60_000}}
        for method, code, headers, options in (
            ("GET", "unauthenticated", {}, {}),
            ("GET", "not_ready", {"Authorization": "Bearer another"}, {}),
            ("GET", "not_ready", ROOT, {}),
            ("GET", "no_leader", ROOT, {"params": {"after": 10**6}}),
            ("GET", "no_leader", ROOT, {"params": {"consistency": "linearizable"}}),
            ("POST", "no_leader", ROOT, append),
        ):
            asked = node.refused(method, RECORDS, code, headers=headers, **options)
            assert "is fenced" in (await asyncio.wait_for(asked, DEADLINE_S / 2))["detail"]


@pytest.mark.parametrize("token", [None, "another"])
async def test_survey_recognizes_a_fenced_node_whatever_its_wording(
    tmp_path: Path, root_file: str, monkeypatch: pytest.MonkeyPatch, token: str | None
) -> None:
    monkeypatch.setattr(freshness, "_ONLY_ROOT", "reworded")
    if token:
        monkeypatch.setenv("CUTE_TOKEN", token)
    async with leading(node_config(tmp_path, root_token_file=root_file)) as node:
        members = node.replica._engine.core.members
        members.fenced_by = Succession(str(members.cluster_id), "new", "n2", "disk", 1, 1)
        await node.until(lambda: node.replica.status.fenced_by is not None)
        url = node.config.http_url
        async with asyncio.timeout(DEADLINE_S):
            while not isinstance((await survey.query_nodes([url])).failures[url], survey.Fenced):
                pass  # a busy machine can miss the survey's timeout


async def test_unauthenticated_request_does_not_wait_for_startup(
    tmp_path: Path, root_file: str
) -> None:
    async with serving(node_config(tmp_path, root_token_file=root_file)) as node:
        async with asyncio.timeout(DEADLINE_S / 2):
            await node.call("GET", "/livez", status=200)
            await node.refused("GET", RECORDS, "unauthenticated")


async def test_fenced_node_names_its_successor_only_to_former_clients(
    tmp_path: Path, root_file: str
) -> None:
    async with leading(node_config(tmp_path, root_token_file=root_file)) as node:
        await node.until(lambda: node.replica.status.cluster().cluster_id is not None)
        members, new = node.replica._engine.core.members, "5ec2e7" * 5
        old = str(members.cluster_id)
        members.fenced_by = Succession(old, new, "n2", "disk", 1, 1)
        await node.until(lambda: node.replica.status.fenced_by is not None)

        async def response_to(path: str, headers: dict[str, str]) -> str:
            async with node.http.get(node.url(path), headers=headers) as response:
                return f"{dict(response.headers)} {await response.text()}"

        made_up = {"Authorization": "Bearer made-up"}
        for path in (RECORDS, "/v1/cluster", "/metrics", "/readyz", "/livez", "/nothing"):
            for headers in ({}, made_up, made_up | {"Cute-Cluster": "a guess"}):
                text = await response_to(path, headers)
                assert not [secret for secret in (old, new, "data of n2") if secret in text]
        for headers in (ROOT, made_up | {"Cute-Cluster": old}):
            assert f"'Cute-Cluster': '{new}'" in await response_to(RECORDS, headers)
        # Frames and Kafka send the text of this error.
        with pytest.raises(
            NotReady, match=r"^this node is fenced and accepts only the root token$"
        ):
            await freshness.authenticate(node.context, "made-up")
