"""With `watch_root_token`, a node follows its root token's file without a reload."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest

from cute_logger.node.reload import refresh_root_tokens, watch_root_tokens
from support.waiting import until


async def accepted_tokens(url: str) -> set[str]:
    """Return which of two tokens the node accepts; an empty one stands for none."""
    accepted = set()
    async with aiohttp.ClientSession() as client:
        for token in ("old", "new", ""):
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            async with client.get(f"{url}/v1/streams", headers=headers) as response:
                if response.ok:
                    accepted.add(token)
    return accepted


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "root-token"
    path.write_text("old")
    return path


async def test_only_valid_files_take_effect(start_node, file) -> None:
    node = await start_node(root_token_file=str(file), watch_root_token=True)
    for content in (b"", b" \n", b"new token", b"new\nb\nc", b"\xff\xfe\x00", None):
        file.unlink()
        if content is not None:
            file.write_bytes(content)
        with pytest.raises(ValueError, match="root-token"):
            await refresh_root_tokens(node.context)
        assert await accepted_tokens(node.config.http_url) == {"old"}
    for text in ("old\nnew\n", "new"):
        file.write_text(text)
        await refresh_root_tokens(node.context)
        assert await accepted_tokens(node.config.http_url) == set(text.split())


async def test_reordered_tokens_change_the_one_that_signs(start_node, file) -> None:
    file.write_text("old\nnew")
    node = await start_node(root_token_file=str(file), watch_root_token=True)
    file.write_text("new\nold")
    await refresh_root_tokens(node.context)
    signature = node.context.access.sign("text")
    file.write_text("new")
    await refresh_root_tokens(node.context)
    assert node.context.access.is_valid_signature("text", signature)


async def test_the_file_is_not_watched_by_default(start_node, file) -> None:
    node = await start_node(root_token_file=str(file))
    file.write_text("new")
    await refresh_root_tokens(node.context)
    assert await accepted_tokens(node.config.http_url) == {"old"}


async def test_watching_continues_after_an_invalid_file(
    start_node, file, monkeypatch, caplog
) -> None:
    monkeypatch.setattr("cute_logger.node.reload.CHECK_S", 0.01)
    node = await start_node(root_token_file=str(file), watch_root_token=True)
    file.write_text("")
    async with asyncio.TaskGroup() as tasks:
        watching = tasks.create_task(watch_root_tokens(node.context))
        await until(lambda: "the old root tokens stay in use" in caplog.messages)
        file.write_text("new")
        await until(lambda: node.context.access.is_root("new"))
        watching.cancel()
    assert await accepted_tokens(node.config.http_url) == {"new"}
