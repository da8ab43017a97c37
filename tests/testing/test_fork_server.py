"""A forked process differs from one that starts as usual only in its cost."""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster, node_process
from cute_logger.testing.fork_server import PYTHON_M, ForkServer
from cute_logger.testing.node_process import ChildProcess, ForkedProcess, start_process
from cute_logger.testing.platforms import wait_until_stopped
from support.waiting import until_blocking

pytestmark = [
    pytest.mark.interpreter,
    pytest.mark.skipif(sys.platform != "linux", reason="other systems start processes as usual"),
]

PROBE = """
import json, os, random, resource, sys

if __name__ == "__main__":
    print("in the log", file=sys.stderr, flush=True)
    state = {
        "arguments": sys.argv[1:],
        "env": dict(os.environ),
        "folder": os.getcwd(),
        "files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "umask": os.umask(0),
        "parent": os.getppid(),
        "leads_group": os.getpgrp() == os.getpid(),
        "descriptors": sorted(os.listdir("/proc/self/fd")),
        "random": random.random(),
    }
    print(json.dumps(state), flush=True)
    sys.exit(int(sys.stdin.readline() or 0))
"""


class Probes:
    """Processes that report their state, and exit with the code that they read."""

    def __init__(self, folder: Path) -> None:
        self.log = folder / "log"
        self.started: list[ChildProcess] = []

    def start(self, *prefix: str) -> tuple[ChildProcess, dict]:
        with self.log.open("ab") as log:
            command = [*prefix, *PYTHON_M, "probe", "a b", "ü"]
            self.started.append(process := start_process("n1", command, log, is_restart=False))
        return process, json.loads(process.stdout.readline())

    def close(self) -> None:
        for process in self.started:
            process.send_signal(signal.SIGKILL)
            process.wait()
            process.stdin.close()
            process.stdout.close()


@pytest.fixture
def probes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Probes]:
    (tmp_path / "probe.py").write_text(PROBE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with closing(ForkServer(["probe", "not_installed"])) as server:
        monkeypatch.setattr(node_process, "servers", [server])
        with closing(Probes(tmp_path)) as probes:
            yield probes


def children(pid: int) -> set[int]:
    found = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = path.read_text().rpartition(")")[2].split()[1]
        except OSError:  # it has just ended
            continue
        if int(parent) == pid:
            found.add(int(path.parent.name))
    return found


def has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def assert_fork_is_as_usual(probes: Probes) -> None:
    (forked, state), (usual, expected) = probes.start(), probes.start("env")
    assert (type(forked), isinstance(usual, ForkedProcess)) == (ForkedProcess, False)
    assert state | {"random": 0} == expected | {"random": 0}


def test_fork_follows_each_change_of_the_requester(probes, tmp_path, monkeypatch) -> None:
    assert_fork_is_as_usual(probes)
    for name in ("PYTEST_OTHER", "TZ"):
        monkeypatch.setenv(name, "CET-1")
        assert_fork_is_as_usual(probes)
    monkeypatch.chdir(tmp_path)
    assert_fork_is_as_usual(probes)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    umask = os.umask(0o057)
    try:
        assert_fork_is_as_usual(probes)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
        assert_fork_is_as_usual(probes)
    finally:
        os.umask(umask)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert probes.log.read_text() == "in the log\n" * 12


def test_forks_have_their_own_randomness_pipes_signals_and_exit_codes(probes: Probes) -> None:
    before = children(os.getpid())
    (first, one), (second, other) = probes.start(), probes.start()
    assert len(children(os.getpid()) - before) == 3, "they share a server"
    assert one["random"] != other["random"]
    first.send_signal(signal.SIGSTOP)
    wait_until_stopped(first.pid)
    first.stdin.write(b"7\n")
    with pytest.raises(subprocess.TimeoutExpired):
        first.wait(0.05)
    second.send_signal(signal.SIGKILL)
    assert (second.wait(), second.stdout.read(), first.poll()) == (-signal.SIGKILL, b"", None)
    first.send_signal(signal.SIGCONT)
    assert first.wait(60) == 7
    node_process.servers[0].close()
    assert children(os.getpid()) <= before


BESIDE_A_STOPPED_PROCESS = """
import os, signal, subprocess
from cute_logger.testing.fork_server import PYTHON_M, ForkServer
stopped = subprocess.Popen(["sleep", "600"])
stopped.send_signal(signal.SIGSTOP)
os.waitpid(stopped.pid, os.WUNTRACED)
streams = [os.open(os.devnull, os.O_RDWR)] * 3
os.waitpid(ForkServer([]).fork([*PYTHON_M, "this"], os.environ, streams), 0)
state = open(f"/proc/{stopped.pid}/stat").read().split()[2]
stopped.kill()
assert state == "T", state
"""


def test_fork_wakes_no_stopped_process_of_an_orphaned_group() -> None:
    command = [sys.executable, "-c", BESIDE_A_STOPPED_PROCESS]
    subprocess.run(command, start_new_session=True, check=True)


def test_fork_runs_only_once_it_has_its_parent_and_its_group(probes: Probes) -> None:
    for _ in range(40):
        process, state = probes.start()
        assert (state["parent"], state["leads_group"]) == (os.getpid(), True)
        process.stdin.close()


def test_killed_server_harms_no_fork_and_is_replaced(probes: Probes) -> None:
    before = children(os.getpid())
    first, _ = probes.start()
    (server,) = children(os.getpid()) - before - {first.pid}
    os.kill(server, signal.SIGKILL)
    until_blocking(lambda: has_ended(server))
    assert [isinstance(probes.start()[0], ForkedProcess) for _ in range(2)] == [False, True]
    first.stdin.write(b"7\n")
    assert first.wait(60) == 7


@pytest.mark.parametrize(
    "statement",
    ["import threading; threading.Timer(600, int).start()", "raise RuntimeError"],
    ids=["thread", "failure"],
)
def test_server_that_cannot_fork_safely_is_not_used(probes, tmp_path, statement: str) -> None:
    (tmp_path / "probe.py").write_text(f"if __name__ != '__main__':\n    {statement}\n{PROBE}")
    assert not any(isinstance(probes.start()[0], ForkedProcess) for _ in range(2))


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_fork_of_the_requester_gets_its_own_server(probes: Probes) -> None:
    probes.start()
    if (pid := os.fork()) == 0:
        code = 1
        try:
            process, state = probes.start()
            code = int(not isinstance(process, ForkedProcess) or state["parent"] != os.getpid())
        finally:
            os._exit(code)
    assert os.waitpid(pid, 0)[1] == 0
    assert isinstance(probes.start()[0], ForkedProcess)


def test_requester_adopts_no_other_orphans(probes: Probes) -> None:
    probes.start()
    with subprocess.Popen(
        ["sh", "-c", "exec 3<&0; cat <&3 >/dev/null & echo $!"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as shell:
        orphan = int(shell.stdout.readline())
        shell.wait()
        assert not has_ended(orphan)
        assert orphan not in children(os.getpid())


def test_nodes_of_the_fixture_are_forks_also_after_a_restart(tmp_path: Path) -> None:
    with CuteCluster(tmp_path) as cluster:
        cluster.restart("n2")
        assert {type(node._process) for node in cluster._nodes.values()} == {ForkedProcess}


SCRIPT = """
import sys
from pathlib import Path
from cute_logger.testing import CuteCluster

cluster = CuteCluster(Path(sys.argv[1]))
cluster.pause("n1")
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("is_killed", [False, True])
def test_server_and_nodes_end_with_their_requester(tmp_path: Path, is_killed: bool) -> None:
    command = [sys.executable, "-P", "-c", SCRIPT, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tests:
        tests.stdout.readline()
        started = children(tests.pid)
        if is_killed:
            tests.kill()
    assert len(started) == 4
    until_blocking(lambda: all(map(has_ended, started)))
