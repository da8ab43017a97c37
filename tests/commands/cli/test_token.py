from __future__ import annotations

import json
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cute_logger import AsyncClient, InvalidRequest
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here


@pytest.mark.real
async def test_tokens_are_made_shown_once_and_revoked(tmp_path: Path) -> None:
    root = tmp_path / "root"
    async with ProcessCluster.running(tmp_path, count=1, root_token="the-root-token") as node:
        servers = ("--server", *node.urls)
        as_root = (*servers, "--token-file", str(root))
        wanted = ("--role", "write", "--streams", "ord*, x", "--groups", "", "--expires", "1d")
        made = await cute_here("token", "create", "app", *wanted, "--bytes-per-s", "1MiB", *as_root)
        token = made.stdout.decode().strip()
        assert re.fullmatch("cute_[!-~]+", token)
        ends_at = datetime.fromisoformat(made.stderr.strip().removeprefix("app expires at "))
        assert abs(ends_at - datetime.now(UTC) - timedelta(days=1)) < timedelta(minutes=5)
        assert (await cute_here("stream", "create", "orders", *servers, CUTE_TOKEN=token)).code == 0
        for line in (
            "stream create orders --update",
            "produce orders --key k --by-key --tombstone",
        ):
            assert (await cute_here(*line.split(), *servers, CUTE_TOKEN=token)).code == 0, line
        refused = await cute_here("token", "ls", *servers, CUTE_TOKEN=token)
        assert refused.code == 1
        assert "lacks permission" in refused.stderr
        empty = await cute_here("produce", "y", "--create", *servers, stdin=b"", CUTE_TOKEN=token)
        assert (empty.code, "could not create y" in empty.stderr) == (0, True)

        listed = await cute_here("--token-file", str(root), "token", "ls", "--json", *servers)
        assert token not in listed.stdout.decode()
        (shown,) = json.loads(listed.stdout)["tokens"]
        assert shown["streams"] == ["ord*", "x"]
        assert shown["groups"] == []
        assert shown["bytes_per_s"] == 1 << 20
        assert (await cute_here("token", "revoke", "app", *as_root)).code == 0
        refused = await cute_here("stream", "ls", *servers, CUTE_TOKEN=token)
        assert refused.code == 1
        assert "unknown or revoked token" in refused.stderr


@pytest.mark.real
async def test_cluster_without_token_checks_is_reported(url: str) -> None:
    for variables in {}, {"CUTE_TOKEN": "any"}:
        made = await cute_here(
            "token", "create", "app", "--role", "read", "--server", url, **variables
        )
        assert re.fullmatch(b"cute_[!-~]+\n", made.stdout)
        assert (made.code, "this cluster does not check tokens" in made.stderr) == (0, True)
        await cute_here("token", "revoke", "app", "--server", url)


async def test_token_file_is_read_before_any_request(tmp_path: Path) -> None:
    wrong = await cute_here("stream", "ls", "--token-file", str(tmp_path / "nowhere"))
    assert wrong.code == 2
    assert "nowhere cannot be read" in wrong.stderr


async def test_expiry_without_a_unit_is_refused() -> None:
    for expires, why in (("30", "no unit"), ("3M", "minutes or months")):
        refused = await cute_here("token", "create", "x", "--role", "read", "--expires", expires)
        assert refused.code == 2
        assert why in refused.stderr


@pytest.mark.real
async def test_doctor_names_tokens_for_some_streams_and_all_groups(tmp_path: Path) -> None:
    async with (
        ProcessCluster.running(tmp_path, count=1, root_token="the-root-token") as node,
        AsyncClient(node.urls, token="the-root-token") as log,
    ):
        with pytest.raises(InvalidRequest, match=r"must also name its groups.*groups=\[\]"):
            await log.create_token("wide", "read", streams="orders")
        wide = await log.create_token("wide", "read", streams="orders", groups="*")
        await log.create_token("narrow", "write", streams="orders", groups=[])
        await log.create_token("unlimited", "write")
        await log.tokens()
        for token, expected in ("the-root-token", 1), (wide, 0):
            done = await cute_here("doctor", "--server", *node.urls, CUTE_TOKEN=token)
            assert done.stdout.count(b"may use all groups: wide.") == expected


@pytest.mark.real
async def test_token_is_declared_once(client, shell) -> None:
    line = "token create declared --if-missing --role read --streams a,b --expires 1d"
    for refused_line in line, f"{line} --dry-run", line.replace("--if-missing", ""):
        refused = await shell(refused_line)
        assert (refused.code, "missing --groups" in refused.stderr) == (2, True)
    assert (await shell(f"{line} --groups '*' --dry-run")).code == 1
    assert (await shell(f"{line} --groups '*'")).stdout.startswith(b"cute_")
    before = await client.tokens()
    again = await shell(line.replace("a,b", "b,a"))
    assert (again.code, again.stdout) == (0, b"")
    assert (await shell(f"{line} --dry-run")).code == 0
    for other in (
        "--role write",
        "--streams a",
        "--groups g",
        "--expires ''",
        "--bytes-per-s 1MiB",
    ):
        rest = line.replace("--streams a,b", "") if other.startswith("--streams") else line
        refused = await shell(f"{rest} {other}")
        assert (refused.code, "expected" in refused.stderr) == (1, True), other
    assert await client.tokens() == before
    await client.revoke_token("declared")
    await client.create_token("declared", "read", streams=["a", "b"], groups=["*"], expires_in_ms=1)
    assert "expired" in (await shell(line)).stderr
    await client.revoke_token("declared")
