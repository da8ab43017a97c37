"""The session of docs/tutorial.md, as printed, on the nodes of `cute up`."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from support.processes import PATIENT
from support.waiting import until_blocking

PAGE = (Path(__file__).parents[2] / "docs/tutorial.md").read_text()
TIMEOUT_S = 120


class Terminals:
    """Shells in one folder, which replace the page's nodes and ports by those of this run."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._output = folder / "output"
        self._stack = stack
        self.variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        for flag in PATIENT:
            name, value = flag.removeprefix("--").split("=")
            self.variables[f"CUTE_{name.upper().replace('-', '_')}"] = value
        self.here: dict[str, str] = {}

    def start(self, command: str, output: Path) -> subprocess.Popen[bytes]:
        with output.open("w") as file:
            process = subprocess.Popen(
                ["bash", "-c", command],
                cwd=self._folder,
                env=os.environ | self.variables,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._stack.callback(stop, process)
        return process

    def run(self, command: str) -> str:
        self.start(self._localized(command), self._output).wait(TIMEOUT_S)
        return self._output.read_text()

    def check(self, step: str) -> None:
        """Run the first line of `step`, which must print the others."""
        command, _, shown = step.partition("\n")
        printed = self.run(command)
        assert re.fullmatch(self.shape(shown), printed), printed

    def leader_in(self, step: str) -> str:
        """Repeat a `cute doctor` until it prints what is shown, and return the leader."""
        command, _, shown = step.partition("\n")
        # A busy machine adds findings about its speed, which change the verdict.
        shape = self.shape(shown.partition(" leads")[2].replace("\n", "…"))
        until_blocking(lambda: re.search(f" leads{shape}", self.run(command)))
        return self._output.read_text().split()[1]

    def shape(self, shown: str) -> str:
        """Turn a page's output into a regex, in which `…` and the process id match anything."""
        pattern = re.escape(self._localized(re.sub(r"\d{5}", "…", shown)))
        return pattern.replace("…", "(?s:.*)")

    def _localized(self, text: str) -> str:
        return re.sub(r"\b(n\d|810\d)\b", lambda word: self.here.get(word[0], word[0]), text)


def stop(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
    process.wait(TIMEOUT_S)


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    with ExitStack() as stack:
        yield Terminals(tmp_path, stack)


def steps() -> Iterator[str]:
    """Yield each command with its output, and each block that has only output."""
    for block in re.findall(r"(?:^ {4}.*\n)+", PAGE, re.MULTILINE):
        yield from filter(None, re.split(r"(?m)^\$ ", re.sub(r"(?m)^ {4}", "", block)))


def test_tutorial_loses_no_record_when_its_leader_is_killed(
    terminals: Terminals, tmp_path: Path
) -> None:
    up, loop, healthy, kill, degraded, read, receipt, notice, healed, count, compare = steps()
    first, second = tmp_path / "first", tmp_path / "second"
    terminals.start("exec cute up", first)
    until_blocking(lambda: "bootstrap.servers" in first.read_text())
    ports = dict(re.findall(r"(?m)^(n\d) \S+:(\d+)$", first.read_text()))
    terminals.variables["CUTE_SERVER"] = ",".join(f"localhost:{port}" for port in ports.values())
    terminals.here = {f"810{name[1]}": port for name, port in ports.items()}
    shown = up.removeprefix("make up\n…\n").replace('"leader": "n1"', '"leader": "…"')
    assert re.match(terminals.shape(shown), first.read_text())

    # The loop waits halfway, so that it appends both before and after the kill.
    pause = "until [ $i != 300 -o -e killed ]; do sleep 0.1; done"
    producer = terminals.start(loop.replace("sleep 0.2", pause), second)
    until_blocking(lambda: terminals.run("cute count numbers") == "300\n")
    killed = terminals.leader_in(healthy)
    terminals.here |= {"n1": killed, "8101": ports[killed]}
    (pid,) = re.findall(rf'"id": "{killed}".*?"pid": (\d+)', first.read_text())
    terminals.check(kill.replace("PID", pid))
    (tmp_path / "killed").touch()
    (follower,) = ports.keys() - {killed, terminals.leader_in(degraded)}
    terminals.here["8103"] = ports[follower]
    assert producer.wait(TIMEOUT_S) == 0
    assert second.read_text() == receipt
    terminals.check(read)

    until_blocking(lambda: re.search(terminals.shape(notice), first.read_text()))
    terminals.start("exec " + first.read_text().partition("to restart it: ")[2], second)
    terminals.leader_in(healed)
    terminals.check(count)
    terminals.check(compare)
