"""HAProxy as a load balancer in front of nodes."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from support.nginx import PAGE
from support.ports import free_ports, is_free
from support.waiting import until

from .skips import require_programs


@asynccontextmanager
async def haproxy(folder: Path, nodes: Sequence[str]) -> AsyncIterator[str]:
    """Run HAProxy with the manual's settings in front of three nodes, and yield its URL."""
    program = shutil.which("haproxy") or "/usr/sbin/haproxy"
    require_programs(program)
    (settings,) = re.findall(r"^```haproxy\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    (port,) = free_ports(1)
    for number, url in enumerate(nodes, 1):
        settings = settings.replace(f"127.0.0.1:810{number}", url.removeprefix("http://"))
    file = folder / "haproxy.cfg"
    file.write_text(settings.replace(":8080", f":{port}"))
    process = await asyncio.create_subprocess_exec(program, "-db", "-n", "400", "-f", file)
    try:
        await until(lambda: not is_free(port))
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()
