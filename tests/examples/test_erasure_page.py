"""The page on erasure: its programs run, and a key is retained where and as long as documented.

One node is enough, since each compacts its own files. The test advances its clock by hours.
"""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger import Client, UnknownKey
from cute_logger.testing.cluster import CUTE, ProcessCluster, Site
from support.clocks import Clock
from support.waiting import until_blocking

PAGE = (Path(__file__).parents[2] / "docs" / "retention.md").read_text()
SECTION = PAGE.split("\n## Erasing a person's data\n")[1]
VAULT, PROGRAM = re.findall(r"^```python\n(.*?)^```$", SECTION, re.MULTILINE | re.DOTALL)
SKIPPING = """
import os, time
real, path = time.monotonic, os.environ["SKIPPED_HOURS"]
time.monotonic = lambda: real() + 3600 * os.stat(path).st_size
real_ns = time.time_ns
time.time_ns = lambda: real_ns() + 86_400 * 10**9 * os.stat(f"{path}.days").st_size
"""
"""A `sitecustomize` that adds an hour to the monotonic clock for each byte of a file, and a day to
the wall clock for each byte of another."""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ProcessCluster]:
    (tmp_path / "sitecustomize.py").write_text(SKIPPING)
    (tmp_path / "hours").touch()
    (tmp_path / "hours.days").touch()
    prefix = ("env", f"PYTHONPATH={tmp_path}", f"SKIPPED_HOURS={tmp_path / 'hours'}")
    cluster = ProcessCluster(tmp_path, 1, sites={"n1": Site("127.0.0.1", tmp_path, prefix)})
    cluster.start()
    yield cluster
    cluster.stop()


def holders(folder: Path, secret: bytes) -> set[str]:
    """Return the subfolders of `folder` in which a file contains the secret."""
    while True:
        try:
            files = [path for path in folder.rglob("*") if path.is_file()]
            return {
                path.relative_to(folder).parts[0] for path in files if secret in path.read_bytes()
            }
        except FileNotFoundError:  # removed meanwhile
            continue


async def test_key_is_erased_from_reads_then_disks_then_backups(
    node: ProcessCluster, tmp_path: Path
) -> None:
    await node.leader()
    server, data, backups = node.url("n1"), node.data_of("n1"), tmp_path / "backups"
    wall = Clock(tmp_path / "wall")
    (tmp_path / "vault.py").write_text(VAULT)

    def run(*command: str) -> str:
        variables = os.environ | {"CUTE_SERVER": server}
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)

    def back_up() -> None:
        run(*wall.prefix, *CUTE, "backup", "create", str(backups), "--keep", "30d")

    def skip(hours: int) -> None:
        with (tmp_path / "hours").open("ab") as file:
            file.write(bytes(hours))
        log.produce("traffic", "the node has looked at its clock", create=True)

    printed = run(sys.executable, "-c", PROGRAM.replace("localhost:8101", server))
    assert printed == "s1 Registered None\ns2 Registered Bob Stone\n"

    with Client(server) as log:
        vault = runpy.run_path(str(tmp_path / "vault.py"))["Vault"](log)
        sealed, kept = vault.seal("s3", "Cy Young"), vault.seal("s2", "Bob Stone")
        key = log.get("keys", "s3").value
        back_up()
        vault.erase("s3")
        assert vault.unseal("s3", sealed) is None
        assert key in [each.value for each in log.read("keys")]

        log.delete_stream("keys")
        run(*CUTE, "backup", "restore-stream", str(backups), "keys")
        assert vault.unseal("s3", sealed) == "Cy Young"
        vault.erase("s3")

        skip(2)
        until_blocking(lambda: holders(data, key) == {"wal"})
        assert key not in [each.value for each in log.read("keys")]
        back_up()
        assert holders(backups, key)

        for _ in range(3):
            skip(15)
        until_blocking(lambda: not holders(data, key))
        wall.jump(31 * 86_400_000)
        (tmp_path / "hours.days").write_bytes(bytes(31))
        back_up()
        assert not holders(backups, key)

        with pytest.raises(LookupError):
            vault.seal("s3", "Cy Young")
        assert vault.unseal("s2", kept) == "Bob Stone"
        with pytest.raises(UnknownKey):
            vault.unseal("nobody", kept)
        assert not holders(data, b"Bob Stone")
