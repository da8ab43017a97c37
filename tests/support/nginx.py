"""nginx as a reverse proxy in front of nodes."""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.ports import free_ports, is_free
from support.waiting import DEADLINE_S

from .skips import require_programs

PAGE = Path(__file__).parents[2] / "deploy/reverse-proxy.md"
DEFAULTS = (
    "server { listen 127.0.0.1:8080; location /cute/ { proxy_pass http://127.0.0.1:8101/; } }"
)
"""An nginx configuration that adds the path prefix `/cute/`, and changes no default."""


def documented() -> str:
    """Return the nginx configuration from deploy/reverse-proxy.md."""
    (settings,) = re.findall(r"^```nginx\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    return settings


@contextmanager
def nginx(folder: Path, settings: str, nodes: Sequence[str]) -> Iterator[str]:
    """Run nginx with `settings`, and yield its URL; ports from 8101 on stand for `nodes`."""
    program = shutil.which("nginx") or "/usr/sbin/nginx"
    require_programs(program)
    (port,) = free_ports(1)
    ports = [url.rpartition(":")[2] for url in nodes]
    settings = re.sub(
        r":810(\d)\b", lambda at: f":{ports[(int(at[1]) - 1) % len(ports)]}", settings
    )
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (folder / "nginx.conf").write_text(
        "daemon off; master_process off; pid pid; events {} http { access_log off;"
        + "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        + settings.replace(":8080", f":{port}")
        + "}"
    )
    with subprocess.Popen([program, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            deadline = time.monotonic() + DEADLINE_S
            while not (folder / "pid").exists() or is_free(port):
                assert process.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.01)
            yield f"http://127.0.0.1:{port}/cute"
        finally:
            process.kill()  # it can miss a SIGTERM that arrives just before it waits for events
