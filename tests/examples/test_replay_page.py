"""The examples of a replay in docs/history.md, as printed."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute, cute_here
from support.sessions import output_below

WHOLE_PAGE = (Path(__file__).parents[2] / "docs" / "history.md").read_text()
PAGE = WHOLE_PAGE.split("\n## Replay from history\n")[1].split("\n## ")[0]


async def test_warning_command_and_projection(tmp_path: Path) -> None:
    async with (
        ProcessCluster.running(tmp_path / "node", count=1) as cluster,
        AsyncClient(url := cluster.url("n1")) as log,
    ):
        page = PAGE.replace("/mnt", str(tmp_path)).replace("localhost:8101", url)
        await log.produce("orders", "pear", key="alice", timestamp="2026-01-15T00:00Z", create=True)
        await cute_here("history", "copy", "orders", f"{tmp_path}/history", CUTE_SERVER=url)
        await log.trim("orders", 1)
        plain = await cute("read", "orders", CUTE_SERVER=url)
        assert (plain.code, plain.stdout, plain.stderr.count("--history")) == (0, b"", 1)
        [command] = re.findall(r"^    \$ cute (.*)", page, re.M)
        assert (await cute_here(*command.split(), CUTE_SERVER=url)).stdout == b"pear\n"
        [program] = re.findall(r"^```python\n(.*?)^```$", page, re.M | re.S)
        pear, plum, fig = output_below(page, program).encode().splitlines(keepends=True)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", program, stdout=asyncio.subprocess.PIPE
        )
        try:
            async with asyncio.timeout(120):
                assert await process.stdout.readline() == pear
                await log.produce("orders", "plum", key="alice")
                assert await process.stdout.readline() == plum
                await log.produce("orders", "fig", key="bob")
                assert await process.stdout.readline() == fig
        finally:
            process.kill()
            await process.wait()
