"""The commands of the shop's README work as printed, with only the packages that they install."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from importlib.util import cache_from_source
from pathlib import Path

import httpx
import pytest
from uv import find_uv_bin

import cute_logger
from support.extent import IS_WHOLE
from support.package_indexes import pip_settings
from support.ports import free_ports, is_free
from support.shop_bugs import SHOP
from support.waiting import DEADLINE_S, until_blocking

ROOT = SHOP.parents[1]
PORT = 8000
ORDER = {"customer": "bob", "cents": 100}


def create_environment(folder: Path) -> None:
    """Create an empty virtual environment. Its `pip` is the faster uv, except with TEST_ALL."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    python = f"--python={folder}/bin/python"
    if IS_WHOLE:
        command, options = [sys.executable, "-m", "pip", python], ["--no-compile"]
    else:
        options, variables = pip_settings()
        options += [python, "--link-mode=copy"]
        command = ["env", *map("=".join, variables.items()), find_uv_bin(), "pip"]
    options.append(f"--constraint={ROOT}/constraints.txt")
    (folder / "bin/pip").write_text(
        f'#!/bin/sh\nexec {shlex.join(command)} "$@" {shlex.join(options)}\n'
    )
    (folder / "bin/pip").chmod(0o755)


def reuse_bytecode(folder: Path) -> None:
    """Copy this environment's bytecode for identical files, or each process would compile them."""
    (packages,) = folder.glob("lib/*/site-packages")
    own_packages = Path(sysconfig.get_path("purelib"))
    for source in packages.rglob("*.py"):
        name = source.relative_to(packages)
        is_product = name.parts[0] == "cute_logger"
        twin = (Path(cute_logger.__file__).parents[1] if is_product else own_packages) / name
        bytecode = Path(cache_from_source(str(twin)))
        if bytecode.exists() and twin.exists() and twin.read_bytes() == source.read_bytes():
            shutil.copystat(twin, source)  # bytecode is valid for one modification time
            (source.parent / "__pycache__").mkdir(exist_ok=True)
            shutil.copy(bytecode, source.parent / "__pycache__")


def check_responses(url: str) -> None:
    with httpx.Client(base_url=url, timeout=DEADLINE_S, trust_env=False) as http:
        assert http.get("/orders/a").status_code == 404
        assert http.put("/orders/a", json=ORDER).status_code == 201
        assert http.put("/orders/a", json=ORDER | {"cents": 5}).status_code == 409
        assert http.put("/orders/b", json=ORDER | {"cents": -5}).status_code == 422
        forged = {"Cookie": "index=999999999"}
        assert http.get("/orders/a", headers=forged).status_code == 503
        assert http.get("/orders/a").json() == ORDER


def test_commands_work_in_a_checkout(tmp_path: Path) -> None:
    text = (SHOP / "README.md").read_text().replace("\\\n", "")
    port = PORT
    if not is_free(port):
        (port,) = free_ports(1)
        text = text.replace("/run.py ", f"/run.py --port {port} ").replace(f":{PORT}/", f":{port}/")
    url = f"http://127.0.0.1:{port}"
    install, start, test, simulate, place, show, mails, totals = re.findall(r"(?m)^    (.+)", text)
    checkout = tmp_path / "checkout"
    generated = shutil.ignore_patterns(".*", "build", "cute-data", "__pycache__", "*.egg-info")
    shutil.copytree(ROOT, checkout, ignore=generated)
    create_environment(tmp_path / "venv")
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("CUTE_", "PYTEST_", "PYTHON"))
    }
    env = inherited | {
        "PATH": f"{tmp_path}/venv/bin:{os.defpath}",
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
    reuse_bytecode(tmp_path / "venv")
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
            check_responses(url)
        finally:
            shop.send_signal(signal.SIGTERM)
    assert shop.returncode == 0
    assert "Traceback" not in log.read_text()
    with pytest.raises(httpx.ConnectError):
        httpx.get(url, timeout=DEADLINE_S, trust_env=False)
    assert " 6 passed in " in run(test)
    assert run(simulate).endswith("PASS\n")
