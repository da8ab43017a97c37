"""The commands of docs/access.md run as printed, on one node with free ports."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cute_logger import Client, Forbidden, Unauthenticated
from support.ports import free_ports
from support.waiting import DEADLINE_S

PAGE = Path(__file__).parents[2] / "docs" / "access.md"


def test_commands_of_the_page(tmp_path: Path) -> None:
    commands = re.findall(r"(?m)^    (\S.*)", PAGE.read_text())
    make_root_token, up, create_token, make_certificates, read_audit = commands
    http, raft = free_ports(2)
    url, options = (
        f"http://127.0.0.1:{http}",
        f"--nodes 1 --http-port {http - 1} --raft-port {raft - 1}",
    )
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    place = {"cwd": tmp_path, "env": os.environ | {"PATH": path, "CUTE_SERVER": url}, "text": True}

    def shell(line: str, code: int = 0) -> str:
        done = subprocess.run(["bash", "-c", line], capture_output=True, check=False, **place)
        assert done.returncode == code, done.stderr
        return done.stdout if code == 0 else done.stderr

    @contextmanager
    def cluster() -> Iterator[None]:
        with subprocess.Popen(["bash", "-c", f"exec env {up} {options}"], **place) as process:
            try:
                yield
            finally:
                process.terminate()

    shell(make_root_token)
    with cluster():
        with pytest.raises(Unauthenticated), Client(url, timeout=DEADLINE_S) as stranger:
            stranger.streams()
        assert "missing token" in shell("cute stream ls", code=1)
        with Client(url, token=shell(create_token), timeout=DEADLINE_S) as billing:
            assert billing.produce("invoices", "one", create=True).first_offset == 0
            with pytest.raises(Forbidden):
                billing.commit_offset("shipping", "invoices", 1)
        assert "invoices" in shell("cute --token-file root-token stream ls")
        assert "POST /v1/tokens" in shell(read_audit)
    assert "this data requires tokens" in shell(f"cute up {options}", code=1)
    shell(make_certificates)
    assert (tmp_path / "certs" / "n3-key.pem").exists()
