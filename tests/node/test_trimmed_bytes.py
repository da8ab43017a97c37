"""Trimmed records are removed from the disk and from new backups when docs/retention.md says."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from support.command import cute_here


def holds(folder: Path, value: str) -> bool:
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if value.encode() in path.read_bytes():
                return True
    return False


async def test_trimmed_bytes_stay_until_their_whole_segment_is_trimmed(
    start_node: Any, tmp_path: Path
) -> None:
    node = await start_node(checkpoint_period=50)
    server, streams = ("--server", node.config.http_url), Path(node.config.data, "streams")
    await node.create("s", **{"segment.bytes": 16 << 10})
    for value in ("first segment" + "." * 15_000, "same segment" + "." * 5_000, "kept"):
        await node.append("s", value)

    async def trim_and_back_up(before: int, gone: str) -> Path:
        await node.until(lambda: holds(streams, "kept"))
        assert (await cute_here("stream", "trim", "s", f"--before={before}", *server)).code == 0
        await node.until(lambda: not holds(streams, gone))
        backup = tmp_path / f"backup-{before}"
        assert (await cute_here("backup", "create", str(backup), *server)).code == 0
        assert not holds(backup, gone)
        return backup

    backup = await trim_and_back_up(2, "first segment")
    assert holds(streams, "same segment")
    assert holds(backup, "same segment")
    await trim_and_back_up(3, "same segment")
