"""The commands of the shop's README work as printed, with only the packages that they install."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.ports import is_free
from support.shop_bugs import SHOP
from support.waiting import DEADLINE_S, until_blocking

ROOT = SHOP.parents[1]
PORT = 8000


def test_commands_work_in_a_checkout(tmp_path: Path) -> None:
    if not is_free(PORT):
        pytest.skip(f"port {PORT} is in use")
    text = (SHOP / "README.md").read_text().replace("\\\n", "")
    install, start, test, simulate, place, show, mails, totals = re.findall(r"(?m)^    (.+)", text)
    checkout = tmp_path / "checkout"
    generated = shutil.ignore_patterns(".*", "build", "cute-data", "__pycache__", "*.egg-info")
    shutil.copytree(ROOT, checkout, ignore=generated)
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("CUTE_", "PYTEST_", "PYTHON"))
    }
    env = inherited | {
        "PATH": f"{tmp_path}/venv/bin:{os.defpath}",
        "PIP_CONSTRAINT": str(ROOT / "constraints.txt"),
        "PIP_COMPILE": "false",
        "TMPDIR": str(tmp_path),
    }

    def run(command: str, *, check: bool = True) -> str:
        local = {"no_proxy": "localhost"} if command.startswith("curl") else {}
        done = subprocess.run(
            command, shell=True, cwd=checkout, env=env | local, capture_output=True, text=True
        )
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done.stdout

    run(install)
    log = tmp_path / "shop.log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            f"exec {start}", shell=True, cwd=checkout, env=env, stdout=output, stderr=output
        ) as shop,
    ):
        try:
            until_blocking(lambda: log.read_text().count("startup complete") == 2, 3 * DEADLINE_S)
            assert run(place) == run(show) == '{"customer":"ann","cents":320}'
            until_blocking(lambda: '"to": "ann"' in run(mails, check=False))
            until_blocking(lambda: run(totals, check=False) == "('ann', 320)\n")
        finally:
            shop.send_signal(signal.SIGTERM)
    assert " 6 passed in " in run(test)
    assert run(simulate).endswith("PASS\n")
