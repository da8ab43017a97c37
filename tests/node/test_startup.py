"""A node's start in a machine that is still booting, and as the first process of a container."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cute_logger.testing.cluster import CUTE
from support import netns
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [pytest.mark.real, pytest.mark.slow]

LATE = "10.77.0.99"
SIGNAL_WHILE_IMPORTING = """
import os, signal, sys
from cute_logger.commands.cli import command

def on_event(event, arguments):
    if event == "import" and arguments[0] == "click":
        os.kill(os.getpid(), signal.SIGTERM)

sys.addaudithook(on_event)
command()
"""


@pytest.fixture
def inside() -> Iterator[tuple[str, ...]]:
    """The prefix of commands that run in a new network namespace."""
    if (reason := netns.why_not()) is not None:
        pytest.skip(reason)
    with closing(netns.Network(["n1"])) as network:
        yield network.prefix("n1")


def node_arguments(folder: Path, http: str = "127.0.0.1", raft: str = "127.0.0.1") -> list[str]:
    addresses = [f"--http={http}:8101", f"--cluster=n1={raft}:9101"]
    return ["node", "--id=n1", f"--data={folder}/data", "--insecure", *addresses]


@contextmanager
def running(command: list[str], log: Path, expected: str) -> Iterator[None]:
    """Run a node until it logs `expected`. After the block, it must stop cleanly."""
    with log.open("w") as file, subprocess.Popen(command, stderr=file) as node:
        try:
            until_blocking(lambda: expected in log.read_text() or node.poll() is not None)
            assert node.poll() is None, log.read_text()
            yield
        finally:
            node.terminate()
    assert node.returncode == 0


@pytest.mark.parametrize("setting", ["http", "raft"])
def test_only_a_node_that_has_run_waits_for_its_address(
    inside: tuple[str, ...], tmp_path: Path, setting: str
) -> None:
    def change_address(verb: str) -> None:
        subprocess.run([*inside, "ip", "address", verb, f"{LATE}/32", "dev", "eth0"], check=True)

    log = tmp_path / "log"
    new = [*inside, *CUTE, *node_arguments(tmp_path / "new", **{setting: LATE})]
    assert subprocess.call(new, timeout=DEADLINE_S) == 1

    command = [*inside, *CUTE, *node_arguments(tmp_path, **{setting: LATE})]
    change_address("add")
    with running(command, log, "node started"):
        assert subprocess.call(command, timeout=DEADLINE_S) == 1  # the address is in use
    change_address("delete")
    with running(command, log, "waiting for this node's address"):
        change_address("add")
        until_blocking(lambda: "node started" in log.read_text())


def test_process_1_stops_for_a_signal_during_its_imports(
    inside: tuple[str, ...], tmp_path: Path
) -> None:
    first = ["unshare", "--pid", "--kill-child", sys.executable, "-P", "-c", SIGNAL_WHILE_IMPORTING]
    assert subprocess.call([*inside, *first, *node_arguments(tmp_path)], timeout=DEADLINE_S) == 0
