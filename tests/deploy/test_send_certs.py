"""The checks of `send-certs.sh` before it connects; `test_three_machines.py` runs the rest."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from support.machines import ROOT


@pytest.mark.parametrize(
    ("settings", "is_accepted"),
    [
        ('id = "n2"\ntls_cert = "/etc/cute/n2.pem"', True),
        ("\tid\t= 'n2'\r\ninsecure = true", True),
        ('tls_cert = "/etc/cute/n2.pem"', True),
        ('id = "n1"\ntls_cert = "/etc/cute/n2.pem"', False),
        ('"id" = "n1"', False),
        ('id = "n2"\ntls_cert = "/etc/cute/n1.pem"', False),
        ('id = "n1"\ncluster = { "n1" = "a:1", "n2" = "b:1" }', False),
    ],
)
def test_install_refuses_the_settings_of_another_node(
    tmp_path: Path, settings: str, is_accepted: bool
) -> None:
    (tmp_path / "certs").mkdir()
    for name in ("node.toml", "ca.pem", "root-token", "n2.pem", "n2-key.pem"):
        (tmp_path / "certs" / name).write_text(settings)
    (tmp_path / "ssh").write_text("#!/bin/sh\necho connecting >&2\nexit 1\n")
    (tmp_path / "ssh").chmod(0o755)
    done = subprocess.run(
        [ROOT / "deploy/send-certs.sh", "install", "n2", "localhost"],
        cwd=tmp_path,
        env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    assert ("connecting" if is_accepted else "is not for n2") in done.stderr
