"""Changing settings and trimming records from the command line."""

from __future__ import annotations

import json

import pytest

from support.command import cute_here

pytestmark = pytest.mark.slow


@pytest.mark.real
async def test_a_stream_is_altered_and_trimmed(url: str) -> None:
    server = ("--server", url)
    await cute_here("stream", "create", "s", "--config", "max.message.bytes=64KiB", *server)
    await cute_here("produce", "s", *server, stdin=b"a\nb\nc\n")

    settings = ("--config", "retention.ms=7d", "--config", "retention.records=1000000")
    altered = await cute_here("stream", "alter", "s", *settings, "--json", *server)
    config = json.loads(altered.stdout)["config"]
    assert config["retention.ms"] == 7 * 86_400_000
    assert config["retention.records"] == 1_000_000
    assert config["max.message.bytes"] == 65_536

    trimmed = await cute_here("stream", "trim", "s", "--before", "2", "--json", *server)
    assert json.loads(trimmed.stdout) == {"name": "s", "log_start_offset": 2}
    trimmed = await cute_here("stream", "trim", "s", "--before", "1", *server)
    assert (trimmed.code, trimmed.stdout) == (0, b"s begins at offset 2\n")
    assert "stay on disk and in new backups" in str(trimmed.stderr)
    assert (await cute_here("read", "s", *server)).stdout == b"c\n"

    for refused in (
        await cute_here("read", "s", "--from", "0", *server),
        await cute_here("stream", "trim", "s", "--before", "4", *server),
        await cute_here("stream", "trim", "t", "--before", "0", *server),
        await cute_here("stream", "alter", "s", "--config", "immutable=true", *server),
    ):
        assert refused.code == 1, refused
        assert "Traceback" not in refused.stderr


async def test_missing_or_invalid_arguments_are_usage_errors() -> None:
    for arguments in (("trim", "s"), ("trim", "s", "--before", "-1"), ("alter", "s")):
        assert (await cute_here("stream", *arguments)).code == 2
