"""`examples/shop` runs, and its failover tests fail for exactly the bugs that are planted in it.

To repeat the latter: `SHOP_ROUNDS=20 pytest tests/examples/test_shop.py -k planted`.
"""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from xml.etree import ElementTree

import pytest

from cute_logger.testing import CuteCluster
from support.shop_bugs import BUGS, SHOP, copy_shop
from support.waiting import until_blocking

ORDER = {"customer": "ann", "cents": 100}
FINDINGS = {
    "retry-without-key": "the order was doubled",
    "unknown-as-failure": "a stored order was reported as failed",
    "unknown-as-success": "a lost order was confirmed",
    "stale-read": "the customer's own order is missing",
    "commit-before-effect": "a mail was lost",
    "replaced-consumer": "an order counted twice",
}


@pytest.mark.parametrize("round_number", range(int(os.environ.get("SHOP_ROUNDS", "1"))))
def test_each_test_fails_only_with_its_planted_bug(round_number: int, tmp_path: Path) -> None:
    """All copies run in one session, and so share their nodes."""
    tests = []
    expected = {}
    for name, bug in BUGS.items():
        tests.append(f"{copy_shop(tmp_path / name, name)}/test_failover.py::{bug.test}")
        expected[name, bug.test] = [f"AssertionError: {FINDINGS[name]}"]
    options = ["--import-mode=importlib", "--rootdir=.", "--junitxml=run.xml", "--basetemp=base"]
    if round_number:  # `test_shop_readme.py` runs the correct shop once
        tests.append(f"{copy_shop(tmp_path / 'correct')}/test_failover.py")
        expected |= {("correct", bug.test): [] for bug in BUGS.values()}
    options.append("--override-ini=cute_strict=true")
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:asyncio", *options, *tests],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    outcomes = {}
    for case in ElementTree.parse(tmp_path / "run.xml").iter("testcase"):
        copy = case.attrib["classname"].split(".")[0]
        messages = [problem.attrib["message"].splitlines()[0] for problem in case]
        outcomes[copy, case.attrib["name"]] = messages
    assert outcomes == expected, run.stdout + run.stderr


def totals(folder: Path) -> dict[str, int]:
    with closing(sqlite3.connect(folder / "shop.db")) as db, suppress(sqlite3.OperationalError):
        return dict(db.execute("SELECT * FROM totals"))
    return {}


def test_projection_catches_up_after_a_restore_and_refuses_a_new_stream(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    log = cute_cluster.client()
    database = tmp_path / "shop.db"

    def project(count: int) -> None:
        program = cute_cluster.run(SHOP / "projection.py", cwd=tmp_path)
        until_blocking(lambda: log.committed_offset("totals", "orders") == count)
        until_blocking(lambda: totals(tmp_path) == {"ann": 100 * count})
        program.kill()

    log.produce("orders", json=ORDER, create=True)
    project(1)
    backup = database.read_bytes()
    log.produce("orders", json=ORDER)
    project(2)
    for earlier_state in (backup, b""):
        database.write_bytes(earlier_state)
        project(2)
    log.delete_stream("orders")
    program = cute_cluster.run(SHOP / "projection.py", cwd=tmp_path)
    assert program.wait() == 1
    assert "the stream of orders was replaced" in program.output


def test_projection_stops_when_its_stream_gets_partitions(
    cute_cluster: CuteCluster, tmp_path: Path
) -> None:
    log = cute_cluster.client()
    log.produce("orders", json=ORDER, create=True)
    program = cute_cluster.run(SHOP / "projection.py", cwd=tmp_path)
    until_blocking(lambda: log.committed_offset("totals", "orders") == 1)
    log.alter_stream("orders", partitions=2)
    log.produce("orders@1", json=ORDER)
    assert program.wait() == 1
    assert "got partitions" in program.output
    assert totals(tmp_path) == {"ann": 100}
