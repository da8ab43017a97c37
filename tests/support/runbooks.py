"""Running the commands of the pages in docs/runbooks."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from cute_logger.testing.cluster import ProcessCluster

PAGES: Final = Path(__file__).parents[2] / "docs" / "runbooks"
_BLOCK: Final = re.compile(r"(?:^ {4,}.+\n)+", re.MULTILINE)


class Runbook:
    """Runs a page's commands as printed, one block at a time.

    The page's addresses and folders (10.0.0.1:9101, /var/lib/cute/n1) are replaced by those of the
    cluster's nodes. `here` maps other text on the page to its replacement.
    """

    def __init__(
        self, page: str, cluster: ProcessCluster, here: Mapping[str, str] | None = None
    ) -> None:
        self._blocks = _BLOCK.findall((PAGES / f"{page}.md").read_text())
        self._cluster = cluster
        self.command_count = 0
        """Number of command lines typed so far."""
        self.code: int | None = None
        """Exit code of the last shell."""
        self.here: dict[str, str] = {}
        for number, (name, port) in enumerate(cluster.raft.items(), 1):
            host = cluster.sites[name].host
            self.here |= {
                f"/var/lib/cute/{name}": str(cluster.data_of(name)),
                f"10.0.0.{number}": host,
                f"10.0.0.{number}:9101": f"{host}:{port}",
            }
        self.here |= here or {}

    def skip_to(self, words: str) -> None:
        """Skip the blocks before the next one that contains `words`."""
        while words not in self._blocks[0]:
            del self._blocks[0]

    async def do(self, blocks: int = 1, code: int | None = 0) -> str:
        """Run the next blocks in one shell, and return their output.

        They must exit with `code`, unless that is None.
        """
        typed, self._blocks = "".join(self._blocks[:blocks]), self._blocks[blocks:]
        self.command_count += len(typed.splitlines())
        return await self._run(typed, self.here, code)

    async def do_on_each(self, here_by_node: Mapping[str, Mapping[str, str]]) -> None:
        """Run the next block once per node, with that node's replacements from `here_by_node`.

        `systemctl stop cute` and `systemctl start cute` stop and start the node's process.
        """
        lines = [line.strip() for line in self._blocks.pop(0).splitlines()]
        for node, here in here_by_node.items():
            for line in lines:
                self.command_count += 1
                if line == "systemctl stop cute":
                    self._cluster.signal(signal.SIGTERM, node)
                    await asyncio.to_thread(self._cluster.processes[node].wait, 120)
                elif line == "systemctl start cute":
                    self._cluster.start(node)
                else:
                    await self._run(line, {**self.here, **here}, 0)

    async def _run(self, typed: str, here: Mapping[str, str], code: int | None) -> str:
        names = "|".join(map(re.escape, sorted(here, key=len, reverse=True)))
        script = re.sub(
            rf"(?<![\w.]){names and f'(?:{names})'}(?!\w)", lambda name: here[name[0]], typed
        )
        process = await asyncio.create_subprocess_exec(
            *("bash", "-e", "-c", f"set -m\n{script}"),
            cwd=self._cluster.folder,
            env={
                **os.environ,
                **self._cluster.variables,
                "CUTE_SERVER": ",".join(self._cluster.urls),
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            },
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            async with asyncio.timeout(200):
                printed = (await process.communicate())[0].decode()
        finally:
            if process.returncode is None:
                process.kill()
        self.code = process.returncode
        assert code in (process.returncode, None), f"{script}\n{printed}"
        return printed
