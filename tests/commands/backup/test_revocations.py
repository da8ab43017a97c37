"""A restore to an earlier moment does not bring back a token that was revoked since."""

from __future__ import annotations

import errno
import os
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from support.command import cute_here
from support.data_folders import flip

from ...node.conftest import leading, node_config
from .test_archive import Site, moment, open_site, site  # noqa: F401
from .test_histories import roll_back, save_disk

pytestmark = pytest.mark.slow

MAY_BE_MISSING = "later revocations of tokens may be missing"


@pytest.fixture
async def old(site: Site) -> Site:  # noqa: F811
    """A cluster with the tokens `kept` and `leaked`, and a backup that has them."""
    await site.client.produce("orders", "a", create=True)
    for name in ("kept", "leaked"):
        await site.client.create_token(name, "admin")
    await site.cute("create")
    return site


async def restored_tokens(old: Site, *options: str) -> list[str]:
    async with old.restored(*options) as new:
        return sorted(each.name for each in await new.client.tokens())


async def test_revocation_in_the_archive_stays(old: Site) -> None:
    async with old.following():
        index = (await old.produce("b")).index
        before = f"--until={await moment()}"
        await old.client.delete_stream("orders")
        await old.client.revoke_token("leaked")
    assert await restored_tokens(old, "--until-deleted=orders") == ["kept"]
    for options in [before], [f"--until-index={index}"], [before, "--no-archive"]:
        assert (await old.restore("--json", *options))["revoked_tokens"] == ["leaked"]
    assert "left out the tokens that have been invalidated since: leaked" in await old.restore(
        before
    )


async def test_revocation_in_a_later_backup_stays_although_the_name_is_reused(old: Site) -> None:
    before = f"--until={await moment()}"
    await old.cute("create")
    await old.client.revoke_token("leaked")
    await old.client.create_token("leaked", "read")
    await old.cute("create")
    assert await restored_tokens(old, before) == ["kept"]


async def test_earlier_revocation_does_not_remove_the_next_token_of_that_name(old: Site) -> None:
    async with old.following():
        await old.client.revoke_token("leaked")
        await old.client.create_token("leaked", "read")
        after = f"--until={await moment()}"
        await old.produce("b")
    assert await restored_tokens(old, after) == ["kept", "leaked"]
    assert (await old.restore("--json"))["revoked_tokens"] == []


async def test_revocation_beyond_a_missing_piece_stays(old: Site) -> None:
    async with old.following():
        lost = (await old.produce("b", "c")).index
        await old.client.revoke_token("leaked")
    for piece in old.archive().pieces:
        if piece.first <= lost <= piece.last:
            old.location.remove(piece.name)
    assert await restored_tokens(old) == ["kept"]


async def test_revocation_after_a_rollback_of_the_disk_stays(old: Site) -> None:
    await save_disk(old)
    await old.client.produce("orders", "discarded")
    before = f"--until={(await old.cute('create', '--json'))['time']}"
    await roll_back(old)
    async with old.client:
        await old.client.revoke_token("leaked")
    assert "begins a new history" in await old.cute("create")
    assert await restored_tokens(old, before) == ["kept"]


async def test_expired_token_is_not_reported_as_revoked(old: Site) -> None:
    await old.client.create_token("brief", "read", expires_in_ms=1)
    before = f"--until={(await old.cute('create', '--json'))['time']}"
    await moment()
    await old.client.create_token("next", "read")  # which drops the expired one
    await old.cute("create")
    assert (await old.restore("--json", before))["revoked_tokens"] == []


async def test_unreadable_later_backup_stops_no_restore(old: Site) -> None:
    before = f"--until={await moment()}"
    await old.client.revoke_token("leaked")
    await old.cute("create")
    await old.client.produce("orders", "b")
    await old.cute("create")
    assert MAY_BE_MISSING not in await old.restore(before)
    flip(old.path / old.archive().backups[-1].name, 40)
    said = await old.restore(before)
    assert (MAY_BE_MISSING in said, "invalidated since: leaked" in said) == (True, True)


async def test_unreadable_later_piece_stops_no_restore(old: Site) -> None:
    async with old.following():
        index = (await old.produce("b")).index
        damaged = (await old.produce("c", "d")).index
        await old.client.revoke_token("leaked")
    for piece in old.archive().pieces:
        if piece.first <= damaged <= piece.last:
            flip(old.path / piece.name, 40)
    said = await old.restore(f"--until-index={index}")
    assert (MAY_BE_MISSING in said, "invalidated since: leaked" in said) == (True, True)


async def test_missing_piece_is_reported_as_possibly_missing_revocations(old: Site) -> None:
    async with old.following():
        index = (await old.produce("b")).index
        await old.client.revoke_token("leaked")
        lost = await old.archived()
        await old.produce("c", "d")
    for piece in old.archive().pieces:
        if piece.first <= lost <= piece.last:
            old.location.remove(piece.name)
    assert MAY_BE_MISSING in await old.restore(f"--until-index={index}")


async def test_lost_manifest_is_reported_as_possibly_missing_revocations(old: Site) -> None:
    await old.client.revoke_token("leaked")
    await old.cute("create")
    old.location.remove(old.archive().backups[-1].name)
    assert MAY_BE_MISSING in await old.restore()


@pytest.mark.parametrize("kind", ["backup", "piece"])
async def test_broken_download_leaves_out_only_that_file(
    old: Site, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async with old.following():
        index = (await old.produce("b")).index
        later = (await old.produce("c", "d")).index
        await old.client.revoke_token("leaked")
    if kind == "backup":
        await old.cute("create")
        broken = {old.archive().backups[-1].name}
    else:
        broken = {each.name for each in old.archive().pieces if each.first <= later <= each.last}
    read_bytes = Path.read_bytes

    def disconnect(path: Path) -> bytes:
        if any(path == old.path / name for name in broken):
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", disconnect)
    monkeypatch.setattr("cute_logger.commands.backup.location.DOWNLOAD_PAUSES_S", ())
    said = await old.restore(f"--until-index={index}")
    assert (MAY_BE_MISSING in said, "invalidated since: leaked" in said) == (True, True)


async def test_stream_that_is_replayed_from_before_tokens_requires_them(
    start_node, tmp_path: Path
) -> None:
    config = node_config(tmp_path / "source")
    async with leading(config) as node, AsyncClient(config.http_url) as client:
        source = Site(node, client, tmp_path)
        async with source.following():
            await source.produce("a")
            await client.delete_stream("orders")
    target = (await start_node()).config.http_url
    restore = "backup", "restore-stream", str(source.path), "orders", f"--server={target}"
    assert (await cute_here(*restore, "--as=never-protected")).code == 0

    (file := tmp_path / "root").touch(mode=0o600)
    file.write_text(token := "the-root-token")
    async with (
        leading(replace(config, root_token_file=str(file))),
        AsyncClient(config.http_url, token=token) as client,
    ):
        await client.produce("marker", "after the entry that requires tokens", create=True)
        create = "backup", "create", str(source.path)
        assert (await cute_here(*create, CUTE_SERVER=config.http_url, CUTE_TOKEN=token)).code == 0
    refused = await cute_here(*restore)
    assert (refused.code, "its data required tokens" in refused.stderr) == (1, True), refused.stderr
    assert (await cute_here(*restore, "--even-if-open")).code == 0
